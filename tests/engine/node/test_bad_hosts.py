"""The README's long job survives each kind of bad host. Nearly all kinds come from public reports."""

from __future__ import annotations

import pytest

from rdzv_engine.machine.report import Evidence, WorkerFailure
from tests.engine.node.long_jobs import HOUR, NO_MEMORY, SLOW_START, LongJob, aborted, raised


def cuda(text: str) -> WorkerFailure:
    return raised(f"AcceleratorError: CUDA error: {text}")


def nccl(text: str) -> WorkerFailure:
    return raised(f"DistBackendError: NCCL error in: NCCLUtils.cpp:93, {text}")


def watchdog(text: str) -> WorkerFailure:
    return aborted(f"Process group watchdog thread terminated with exception: {text}")


def exited(evidence: Evidence) -> WorkerFailure:
    return WorkerFailure(text="exited with an error", evidence=evidence, symptom="exited with an error")


def it_fails(failure: WorkerFailure):
    return lambda job, bad: job.crash_on(bad, failure)


def all_fail(failure: WorkerFailure):
    """The bad host fails last, which is the worst case."""
    return lambda job, bad: job.crash_on(job.ranks.replace(bad, "") + bad, failure)


def it_hangs(job: LongJob, bad: str) -> None:
    job.hang(behind=bad)


def all_hang(job: LongJob, bad: str) -> None:
    job.hang(collectives=0)


ECC = cuda("uncorrectable ECC error encountered")
UNKNOWN = watchdog("CUDA error: unknown error")
REMOTE = watchdog("NCCL error: remote process exited or there was a network error")
SYSTEM = "unhandled system error; Last error:"

# Each kind has the failure that interrupts the training, and the end of each later round with that host.
# With None, the host is bad from the job's start.
DRAINED = {
    "missing device": (UNKNOWN, it_fails(cuda("invalid device ordinal"))),
    "busy device": (cuda("unspecified launch failure"), it_fails(cuda("CUDA-capable device(s) is/are busy"))),
    "error 802": (None, it_fails(raised("RuntimeError: Unexpected error from cudaGetDeviceCount(). Error 802"))),
    "stale mount": (raised("OSError: [Errno 116] Stale file handle"), it_fails(exited(Evidence.UNEXPLAINED))),
    "hang in the driver": (None, it_hangs),
    "full disk": (exited(Evidence.UNEXPLAINED), it_fails(exited(Evidence.UNEXPLAINED))),
}
SWAPPED = {
    "ECC error, then no memory": (ECC, it_fails(cuda("out of memory"))),
    "leftover process": (None, it_fails(NO_MEMORY)),
    "lost GPU": (UNKNOWN, it_fails(nccl(f"{SYSTEM} nvmlDeviceGetHandleByIndex(5) failed: Unknown Error"))),
    "driver mismatch": (None, it_fails(nccl(f"{SYSTEM} nvmlInit_v2() failed: Driver/library version mismatch"))),
    "bad adapter": (None, it_fails(nccl(f"{SYSTEM} Call to ibv_modify_qp failed with error No such device"))),
    "failed fabric manager": (None, it_fails(nccl("unhandled cuda error; Last error: Failed to bind NVLink SHARP"))),
    "dead InfiniBand link": (REMOTE, all_fail(REMOTE)),
    "hardware exception of ROCm": (None, it_fails(aborted("HW Exception by GPU node-4 reason :GPU Hang"))),
    "NaN check of NCCL": (None, it_fails(watchdog("CUDA error: device-side assert triggered"))),
    "fewer GPUs": (None, all_fail(exited(Evidence.HIDDEN))),
    "no CUDA": (UNKNOWN, all_hang),
}
KINDS = DRAINED | SWAPPED


@pytest.mark.parametrize("script", [{}, SLOW_START], ids=["quick start", "slow start"])
@pytest.mark.parametrize(("members", "bad"), [("ab", "a"), ("ab", "b"), ("abcd", "a"), ("abcd", "c")])
@pytest.mark.parametrize("kind", KINDS)
def test_the_spare_replaces_a_bad_host_and_no_healthy_host_is_drained(kind, members, bad, script):
    first_failure, end_round = KINDS[kind]
    job = LongJob(members, spares="x", **script)

    if first_failure is not None:
        job.crash_on(bad, first_failure, trains=HOUR // 2)
    job.repeat(lambda: end_round(job, bad), while_member=bad)

    assert job.ranks == members.replace(bad, "") + "x"
    assert job.drained == ([bad] if kind in DRAINED else [])
    assert len(job.rounds) <= (4 if kind in DRAINED else 13)
