"""Sets a flag at SIGTERM, finishes its step, and saves with all ranks. It knows nothing of rdzv-core.

Its arguments are a folder, and the seconds that a save takes. After a resume it finishes.
"""

import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

folder = Path(sys.argv[1])
save_seconds = float(sys.argv[2])
signals = []


def has_any_rank_got_sigterm():
    votes = torch.tensor(len(signals))
    dist.all_reduce(votes)
    return bool(votes)


signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
dist.init_process_group("gloo")
shard = folder / f"shard-{dist.get_rank()}"

if not shard.exists():
    (folder / f"trains-{dist.get_rank()}").touch()
    while not has_any_rank_got_sigterm():
        time.sleep(0.1)
    time.sleep(save_seconds)
    shard.write_text(f"signals: {len(signals)}")

dist.barrier()
dist.destroy_process_group()
