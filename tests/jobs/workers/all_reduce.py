"""A worker that trains nothing: it adds numbers up with its peers, step by step, over gloo.

It runs in a fork of its launcher (``torchrun --run-path --start-method=fork``).
"""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress, misbehave, parser


def main() -> None:
    """Meet, then step together until all agree to end."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the launcher has handlers of its own
    arguments = parser().parse_args()
    progress = Progress()
    store, rank, world = next(dist.rendezvous("env://"))
    mine = f"worker-{rank}"
    progress.say("connected", rank=rank, old_keys=store.check([mine]))
    store.set(mine, "was here")
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world)
    progress.say("met", rank=rank, world=world)
    step = 0
    while True:
        step += 1
        wants_to_end = step == arguments.steps or (arguments.until is not None and arguments.until.exists())
        sums = torch.tensor([1, int(wants_to_end)])
        dist.all_reduce(sums)
        progress.say("step", step=step, sum=int(sums[0]))
        misbehave(arguments, progress, step)
        if int(sums[1]) > 0:  # one look at the sum: all end at the same step
            break
        time.sleep(arguments.pace)
    dist.destroy_process_group()
    progress.say("finished", step=step)


if __name__ == "__main__":
    main()
