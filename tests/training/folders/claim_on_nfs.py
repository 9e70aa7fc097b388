"""Runs inside user-mode Linux: jobs on three NFS clients use one folder. See test_claim_on_nfs.py.

The exit status is 0 if a second job is refused, and a requeue starts soon after the first job's host has lost power.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import time

from plugins.rdzv_folder.tests.nfs import DISK, mount_point, set_power
from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.folders import claim

FORKS = multiprocessing.get_context("fork")


def train(run_id, client, report):
    os.environ["TORCHELASTIC_RUN_ID"] = run_id
    checkpoints = Checkpoints(mount_point("4.2", client) / "job", lambda to: (to / "model").write_text(run_id), every=1)
    try:
        checkpoints.after_step(checkpoints.step + 1)
    except TrainingRefused:
        report.send("is refused")
        return
    report.send(f"has saved step {checkpoints.step}")
    time.sleep(600)


def start(run_id, client):
    """Return what has become of the job's first step, and after how many seconds."""
    reports, report = FORKS.Pipe(duplex=False)
    began_at = time.monotonic()
    FORKS.Process(target=train, args=(run_id, client, report), daemon=True).start()
    outcome = reports.recv() if reports.poll(150) else "hangs"
    seconds = time.monotonic() - began_at
    print(f"The job '{run_id}' {outcome} after {seconds:.1f} s.", flush=True)
    return outcome, seconds


def main():
    claim.PATIENCE_SECONDS = 12.0  # longer than the silence, so the beats must reach the other client
    (DISK / "job").mkdir()
    assert start("first", client=1)[0] == "has saved step 1"
    assert start("second", client=2)[0] == "is refused"

    set_power(1, on=False)
    outcome, seconds = start("requeued", client=3)
    set_power(1, on=True)
    assert outcome == "has saved step 2"
    assert seconds < 15

    # Nobody has looked at this job's claim yet, so its host may still hold a delegation for the file.
    set_power(3, on=False)
    outcome, seconds = start("requeued again", client=2)
    set_power(3, on=True)
    assert outcome == "has saved step 3"
    assert seconds < 15


if __name__ == "__main__":
    sys.exit(main())
