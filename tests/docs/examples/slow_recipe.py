"""Runs the DDP recipe slowly, and without regular saves. Rank 0 says each step in the folder ``SCENE``."""

import os
import sys
import time
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

RECIPE = Path(__file__).parents[3] / "examples/recipes/ddp.py"


def after_step(optimizer, *_):
    step = int(next(iter(optimizer.state.values()))["step"])
    if os.environ["RANK"] == "0":
        with Path(os.environ["SCENE"], "steps").open("a") as file:
            file.write(f"{step}\n")
    time.sleep(0.3)  # in place of a GPU


register_optimizer_step_post_hook(after_step)
sys.argv = [str(RECIPE), "100000"]
before, after = RECIPE.read_text().split("SAVE_EVERY = 10 ")
exec(compile(f"{before}SAVE_EVERY = None {after}", RECIPE, "exec"), {"__name__": "__main__"})
