"""Sets a flag at SIGTERM, finishes its step, and saves with all ranks.

Its arguments are a folder, and the seconds that a save takes. After a resume it finishes.
It knows nothing of rdzv-core, unless a third argument is ``asks``. A notice then sets the flag too.
"""

import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

folder = Path(sys.argv[1])
save_seconds = float(sys.argv[2])
asks = "asks" in sys.argv[3:]
signals = []


def has_notice():
    if not asks:
        return False

    from rdzv_core import worker

    return worker.notice() is not None


def must_any_rank_stop():
    must_stop = bool(signals) or has_notice()
    votes = torch.tensor(int(must_stop))
    dist.all_reduce(votes)
    return bool(votes)


signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
dist.init_process_group("gloo")
shard = folder / f"shard-{dist.get_rank()}"

if not shard.exists():
    (folder / f"trains-{dist.get_rank()}").touch()
    while not must_any_rank_stop():
        time.sleep(0.1)
    while not asks and not signals:  # another launcher may have been the first to send its signal
        time.sleep(0.01)
    time.sleep(save_seconds)
    shard.write_text(f"signals: {len(signals)}")

dist.barrier()
dist.destroy_process_group()
