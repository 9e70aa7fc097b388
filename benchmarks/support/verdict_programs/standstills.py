"""The worker of ``benchmarks.hangs.verdicts --kinds``: it plays one kind of standstill."""

import os
import sys
from pathlib import Path

import torch.distributed as dist

sys.path.append(str(Path(__file__).parents[3]))  # torchrun starts this file as a script

from benchmarks.support.standstills.kinds import KINDS
from benchmarks.support.standstills.parts import FOLDER, PLAN, RANK, step


def main():
    has_begun = FOLDER / f"rank-{RANK}"
    if has_begun.exists():  # the job has restarted
        return
    has_begun.write_text(os.environ["RDZV_TEST_NODE"])

    kind = KINDS[PLAN["kind"]]
    if kind.joins:
        dist.init_process_group("gloo")
    phases = kind.run()
    next(phases)  # it prepares itself
    if kind.joins:
        for _ in range(3):
            step()

    (FOLDER / "stands-still").touch()
    next(phases, None)
    step()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
