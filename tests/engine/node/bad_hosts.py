"""The kinds of bad host, for the tests and the scorecard. Nearly all come from public reports."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from rdzv_engine.machine.state.report import Evidence, WorkerFailure
from tests.engine.node.worker_errors import ECC, NO_MEMORY, REMOTE, aborted, cuda, ended, nccl, raised, watchdog


@dataclass(frozen=True, slots=True, kw_only=True)
class Defect:
    """How a bad host ends each round that it is in."""

    first: WorkerFailure | None = None
    """The failure that interrupts the training; None if the host is bad from the job's start."""
    error: WorkerFailure | None
    """The failure of each other round; None for a hang."""
    shows_on: Literal["itself", "neighbours", "all"] = "itself"


def _system_error(text: str) -> WorkerFailure:
    return nccl(f"unhandled system error; Last error: {text}")


_UNKNOWN = watchdog("CUDA error: unknown error")
_STATUS_2 = ended("exited with status 2", Evidence.UNEXPLAINED)

BLAMED = {
    "missing device": Defect(first=_UNKNOWN, error=cuda("invalid device ordinal")),
    "busy device": Defect(first=cuda("unspecified launch failure"), error=cuda("CUDA-capable device(s) is/are busy")),
    "error 802": Defect(error=raised("RuntimeError: Unexpected error from cudaGetDeviceCount(). Error 802")),
    "stale mount": Defect(first=raised("OSError: [Errno 116] Stale file handle"), error=_STATUS_2),
    "hang in the driver": Defect(error=None),
    "full disk": Defect(first=_STATUS_2, error=_STATUS_2),
}
"""The failures of these hosts count against them."""

UNBLAMED = {
    "ECC error, then no memory": Defect(first=ECC, error=cuda("out of memory")),
    "leftover process": Defect(error=NO_MEMORY),
    "lost GPU": Defect(first=_UNKNOWN, error=_system_error("nvmlDeviceGetHandleByIndex(5) failed: Unknown Error")),
    "driver mismatch": Defect(error=_system_error("nvmlInit_v2() failed: Driver/library version mismatch")),
    "bad adapter": Defect(error=_system_error("Call to ibv_modify_qp failed with error No such device")),
    "failed fabric manager": Defect(error=nccl("unhandled cuda error; Last error: Failed to bind NVLink SHARP")),
    "hardware exception of ROCm": Defect(error=aborted("HW Exception by GPU node-4 reason :GPU Hang")),
    "NaN check of NCCL": Defect(error=watchdog("CUDA error: device-side assert triggered")),
    "dead InfiniBand link": Defect(first=REMOTE, error=REMOTE, shows_on="all"),
    "fewer GPUs": Defect(error=ended("exited with status 1", Evidence.HIDDEN), shows_on="all"),
    "no CUDA": Defect(first=_UNKNOWN, error=None, shows_on="all"),
}
"""The repeated failures of these hosts count against no host."""

DEFECTS = BLAMED | UNBLAMED
