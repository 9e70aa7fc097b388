"""A worker that reads from the processes of a DataLoader, and then fails with what they gave."""

import os
import sys

from torch.distributed.elastic.multiprocessing.errors import record
from torch.utils.data import DataLoader


def describe(batch: list[int]) -> str:
    return f"{batch} on rank {os.environ['RANK']} with policy {os.sched_getscheduler(0)}"


@record
def main() -> None:
    assert "torchinductor_cache_dir".upper() not in os.environ  # in capitals, torch._dynamo would not run ahead
    loaders = [DataLoader([7], num_workers=1, collate_fn=describe, multiprocessing_context=way) for way in sys.argv[1:]]
    raise ValueError([batch for loader in loaders for batch in loader])


if __name__ == "__main__":
    main()
