"""A worker that uses ``rdzv_core.worker``. It steps with its peers over gloo, and saves only after a notice."""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_core import worker

sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress, parser


def main() -> None:
    """Go on from the checkpoint, until all agree to end."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the launcher has handlers of its own
    options = parser()
    options.add_argument("--broken", action="store_true", help="fail in the third step of each life")
    options.add_argument("--hang-at", type=int, help="in the first life, hang in this step, and ignore SIGTERM")
    options.add_argument("--work", type=float, default=0.1, help="the seconds of its own work that it reports")
    arguments = options.parse_args()
    progress = Progress()
    checkpoint = arguments.until.with_name("checkpoint")
    dist.init_process_group("gloo")
    step = int(checkpoint.read_text()) if checkpoint.exists() else 0
    while True:
        step += 1
        if arguments.broken and step == 3:
            raise RuntimeError("uncorrectable ECC error")
        if progress.life == 0 and step == arguments.hang_at:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            time.sleep(3600)
        worker.progress(step, work=arguments.work)
        flags = torch.tensor([int(arguments.until.exists()), int(worker.notice() is not None)])
        try:
            dist.all_reduce(flags)
        except RuntimeError:
            time.sleep(3600)  # as with NCCL, a worker hangs when a peer has gone
        progress.say("step", step=step)
        if flags[0]:
            break
        if flags[1]:
            if dist.get_rank() == 0:
                checkpoint.write_text(str(step))
            worker.saved(wait=True)
        time.sleep(arguments.pace)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
