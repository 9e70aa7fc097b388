"""Gives the trainers of ``phases.py`` a notice, and keeps each training as it is when the workers have saved."""

import json
import os
import sys
from contextlib import suppress
from pathlib import Path

import phases
import torch

BY_STEPS = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 2, "save_steps": 2}
SCENES = {
    "transformers by epochs": ({}, ["step 4", "step 6", "evaluation 6"]),
    "transformers by steps": (BY_STEPS, ["step 5", "step 4", "evaluation 4"]),
    "lightning by epochs": ({}, ["step 4", "step 6", "evaluation 6", "second evaluation 6"]),
    "lightning by steps": ({"val_check_interval": 4}, ["step 4", "step 5", "evaluation 5"]),
}

for scene, (settings, moments) in SCENES.items():
    for moment in moments:
        home = Path(sys.argv[1], scene, moment)
        home.mkdir(parents=True)
        os.chdir(home)

        launcher = phases.Launcher(moment)
        torch.manual_seed(0)
        with suppress(phases.Restart):
            getattr(phases, f"with_{scene.split()[0]}")(Path("checkpoints"), launcher, **settings)
        assert launcher.restarts == 1, (scene, moment)
        Path("seen.json").write_text(json.dumps(launcher.seen))
