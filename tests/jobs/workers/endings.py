"""Two ranks that end as the argument says. The script knows nothing of rdzv-core, so it runs under plain torchrun too.

Rank 1 is always the one that fails. Each step waits for the other rank, so that no race decides what torchrun reports.
"""

import atexit
import json
import os
import signal
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

from progress import Progress

FOLDER = Path(os.environ["RDZV_TEST_PROGRESS"])
RANK = int(os.environ["RANK"])
ATTEMPT = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
ERROR = "sample 4711 has no label"

NEXT_SECOND = 1.1
"""torch dates failures in whole seconds. After this pause, a failure is later than the one before."""


def begin() -> None:
    """Write down this worker's variables, and wait until the other rank has too."""
    temporary = FOLDER / f"{RANK}.tmp"
    temporary.write_text(json.dumps(dict(os.environ)))
    temporary.rename(FOLDER / f"variables-{ATTEMPT}-{RANK}.json")
    wait_until((FOLDER / f"variables-{ATTEMPT}-{1 - RANK}.json").exists)


def wait_until(condition) -> None:
    while not condition():
        time.sleep(0.02)


def block() -> None:
    threading.Event().wait()


def recorded(function):
    from torch.distributed.elastic.multiprocessing.errors import record

    return record(function)


def join_group():
    import torch.distributed as dist

    dist.init_process_group("gloo")
    dist.barrier()
    return dist


def raises() -> None:
    if RANK == 1:
        raise ValueError(ERROR)
    block()


def raises_once() -> None:
    if ATTEMPT == 0:
        raises()


def is_killed() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # so the peer gets to its exception under either launcher
    dist = join_group()
    pid_file = FOLDER / "killed"
    if RANK == 1:
        wait_until((FOLDER / "joined").exists)
        pid_file.write_text(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)

    (FOLDER / "joined").touch()
    try:
        dist.barrier()
    finally:
        wait_until(lambda: not Path("/proc", pid_file.read_text()).exists())  # until the launcher has seen the kill
        time.sleep(NEXT_SECOND)
        atexit.register(time.sleep, NEXT_SECOND)  # a real trainer needs time to exit


def raises_and_hangs() -> None:
    dist = join_group()
    if RANK == 1:
        threading.Thread(target=block).start()  # such as a prefetcher that is no daemon
        raise ValueError(ERROR)

    peers_error_file = Path(os.environ["TORCHELASTIC_ERROR_FILE"]).parents[1] / "1" / "error.json"
    wait_until(peers_error_file.exists)
    atexit.register(os._exit, 1)  # as NCCL's watchdog ends a rank that has timed out
    dist.barrier(async_op=True).wait(timedelta(seconds=NEXT_SECOND))


ENDINGS = {
    "restart": raises_once,
    "exception": raises,
    "recorded exception": lambda: recorded(raises)(),
    "kill": lambda: recorded(is_killed)(),
    "hang": lambda: recorded(raises_and_hangs)(),
    "giving up": lambda: recorded(raises)(),
    "SIGTERM": block,
}

if __name__ == "__main__":
    Progress()  # for the test's patience: torch's own launcher logs no round
    begin()
    ENDINGS[sys.argv[1]]()
