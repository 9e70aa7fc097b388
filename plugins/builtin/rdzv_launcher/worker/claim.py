"""Keeps a second job from training in the folder of a live one. Each would resume from the other's model.

While it trains, rank 0 has a *claim*: it locks an empty file, and a thread keeps changing that file's time. Only both
together count, because a frozen job keeps its lock, and so does a host without power on NFS. In any doubt, the new job
goes on.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
import socket
import threading
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep
from urllib.parse import quote, unquote

from rdzv_launcher.worker import _public
from rdzv_launcher.worker.mounts import Mount
from rdzv_launcher.worker.refusal import TrainingRefused

logger = logging.getLogger("rdzv_core.worker")

PREFIX = "_trains-"
"""How the name of a claim begins. Transformers uploads no name with a leading underscore to the hub."""

BEAT_SECONDS = 2.0
SILENT_SECONDS = 10.0
"""A job whose claim does not change for so long counts as dead."""
PATIENCE_SECONDS = 60.0
"""How long a new job waits for a live one. A requeue may start while the old job still has its grace period."""

_held: dict[str, _Claim] = {}
"""The claims of this process, by the real path of their folder."""


def claim(folder: Path) -> None:
    """On rank 0: a training begins in this folder. Wait while another job trains there, and announce that pause.

    Raises:
        TrainingRefused: The other job has shown life for a whole minute.
    """
    key = os.path.realpath(folder)
    if key in _held or Mount(folder).is_fuse:  # a bucket has no locks between hosts
        return

    refuse_at = monotonic() + PATIENCE_SECONDS
    with suppress(OSError, ImportError):
        # Claim first, and look then, so that of two jobs that start together, at least one sees the other.
        _held[key] = _Claim(Path(key))
        for rival in sorted(Path(key).glob(f"{PREFIX}*")):
            if _job_of(rival) != _own_job() and _outlives(rival, refuse_at):
                release(folder)
                raise TrainingRefused(
                    f"Another job ({unquote(_job_of(rival))}) trains in {folder}, and each job would resume from the "
                    "other's model. Give this job its own folder."
                )


def release(folder: Path) -> None:
    """The training has ended, so another job may go on from its result. Without a claim, this does nothing."""
    if own := _held.pop(os.path.realpath(folder), None):
        own.end()


class _Claim:
    def __init__(self, folder: Path) -> None:
        import fcntl

        self.path = folder / f"{PREFIX}{_own_job()}-{secrets.token_hex(8)}"
        self._descriptor = os.open(self.path, os.O_RDONLY | os.O_CREAT, 0o666)
        with suppress(OSError):
            fcntl.lockf(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        self._has_ended = threading.Event()
        threading.Thread(target=self._beat, name="rdzv-claim", daemon=True).start()

    def end(self) -> None:
        self._has_ended.set()
        with suppress(OSError):
            self.path.unlink()

    def _beat(self) -> None:
        while not self._has_ended.wait(BEAT_SECONDS):
            with suppress(OSError):
                os.utime(self._descriptor)
        os.close(self._descriptor)


def _own_job() -> str:
    job = os.environ.get("TORCHELASTIC_RUN_ID") or f"process {os.getpid()} on {socket.gethostname()}"
    return quote(job, safe="")[:150]


def _job_of(path: Path) -> str:
    return path.name.removeprefix(PREFIX).rpartition("-")[0]


def _read_beat(path: Path) -> int | None:
    with suppress(OSError), path.open("r+b") as file:
        try:
            os.lockf(file.fileno(), os.F_TLOCK, 0)
        except OSError as error:
            return os.fstat(file.fileno()).st_mtime_ns if error.errno in (errno.EAGAIN, errno.EACCES) else None
    return None


def _outlives(rival: Path, refuse_at: float) -> bool:
    last_beat, changed_at = _read_beat(rival), monotonic()
    if last_beat is not None:
        _public().progress(pause=2 * PATIENCE_SECONDS)
    while last_beat is not None and monotonic() < changed_at + SILENT_SECONDS:
        if monotonic() > refuse_at:
            return True
        sleep(0.5)
        if (beat := _read_beat(rival)) != last_beat:
            last_beat, changed_at = beat, monotonic()
    with suppress(OSError):
        rival.unlink()
    return False
