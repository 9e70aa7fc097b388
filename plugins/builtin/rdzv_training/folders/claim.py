"""Keeps a second job from training in the folder of a live one. Each would resume from the other's model.

While it trains, rank 0 has a *claim*: it locks an empty file, and a thread keeps changing that file's time, its *beat*.
Only both together count, because a frozen job keeps its lock, and so does a host without power on NFS. In any doubt,
the new job goes on. ``buckets/claims.py`` has the claims at a URL, for which the same rule holds.
See "One job in a folder" in ``docs/internals/checkpoints.md``.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
import socket
import stat
import sys
import threading
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from time import monotonic, sleep
from typing import Protocol
from urllib.parse import quote, unquote

from rdzv_launcher.for_training import TrainingRefused, extend_pause
from rdzv_training.folders.mounts import Mount

logger = logging.getLogger("rdzv_core.worker")

PREFIX = "_trains-"
"""How the name of a claim begins. Transformers uploads no name with a leading underscore to the hub."""
SUFFIX = ".lock"
"""By this, ``rdzv drill`` knows that the file is no part of a checkpoint."""

BEAT_SECONDS = 2.0
SILENT_SECONDS = 10.0
"""A job whose beat stands still for so long counts as dead."""
PATIENCE_SECONDS = 60.0
"""How long a new job waits for a live one. A requeue may start while the old job still has its grace period."""

_UNNAMED = "unnamed-of-launcher-"
"""How the name of a job without ``--rdzv-id`` begins. torchrun gives all of them the run id "none"."""

_IS_LOCKED = (errno.EAGAIN, errno.EACCES)

_held: dict[Path, _Claim] = {}
"""The claims of this process, by the real path of their folder."""


class Verdict(Enum):
    """What a new job concludes from the locked claim of another job."""

    UNDECIDED = auto()
    DEAD = auto()
    ALIVE = auto()


class Claims(Protocol):
    """The claims in one folder, or at one URL."""

    @property
    def place(self) -> object:
        """The folder or the URL, for the log."""

    def begin(self) -> None:
        """Create this job's claim, and keep it beating."""

    def end(self) -> None:
        """Remove this job's claim."""

    def list_live(self) -> list[str]:
        """Return the names of the claims whose jobs may live."""

    def read_beat(self, name: str) -> object | None:
        """Return a value that changes with each beat; None if the claim has ended."""

    def delete(self, name: str) -> None:
        """Remove the claim of a dead job, if that is allowed."""


class Prompt:
    """Notices that an exception has reached the prompt of a notebook or of an interactive Python.

    Such a process lives on, but its training has ended, and so must its claim.
    """

    def __init__(self) -> None:
        self._last_error_id = _identify_last_error()  # a reference would keep its frames, and their tensors

    def has_returned(self) -> bool:
        """Whether an exception has reached the prompt since this object was created."""
        return _identify_last_error() != self._last_error_id


def _identify_last_error() -> int:
    return id(getattr(sys, "last_exc", None))


def judge(*, seconds_watched: float, last_beat_after: float) -> Verdict:
    """Both times count from the first look, so no clocks of two hosts are compared. Without a beat, pass 0."""
    if last_beat_after >= PATIENCE_SECONDS:  # an earlier beat may have been the job's last
        return Verdict.ALIVE
    if seconds_watched - last_beat_after >= SILENT_SECONDS:
        return Verdict.DEAD
    return Verdict.UNDECIDED


def claim(folder: Path) -> bool:
    """On rank 0: a training begins in this folder, which must exist. A further call does nothing.

    While another job trains there, wait, and announce that pause. Workers of one run never wait for each other.
    Return whether this job has waited.

    Raises:
        TrainingRefused: The other job has shown life for a whole minute.
    """
    real_folder = Path(os.path.realpath(folder))
    if real_folder in _held and not _held[real_folder].prompt.has_returned():
        return False
    if Mount(real_folder).is_fuse:  # a bucket has no locks between hosts
        return False

    release(real_folder)
    return take(_FolderClaims(real_folder))


def take(claims: Claims) -> bool:
    """Like :func:`claim`, for any kind of claims."""
    has_waited = False
    dead: set[str] = set()  # we may not be allowed to delete them
    with suppress(OSError, ImportError):  # the folder is read-only or full, or the system has no locks
        while True:
            # Claim first, and look then, so that of two jobs that start together, at least one sees the other.
            claims.begin()
            rivals = [name for name in claims.list_live() if name not in dead and not _may_be_own(name)]
            if not rivals:
                break

            has_waited = True
            claims.end()  # or two such jobs would refuse each other
            if _await_end(claims, rivals[0]) is Verdict.DEAD:  # a job that has only stepped back may claim again
                dead.add(rivals[0])
    return has_waited


def require_newest(place: object, *, loaded_step: int, newest_step: int | None) -> None:
    """After a wait: restart the job if the other one has saved meanwhile. Without restarts, only warn."""
    if newest_step is None or newest_step <= loaded_step:
        return

    text = f"Another job has saved step {newest_step} in {place}, since this job has loaded step {loaded_step}."
    if os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0":
        raise RuntimeError(f"{text} It must start again to load that save.")  # no refusal, which would end the job
    logger.warning("%s This job has no restarts, so it goes on without that save.", text)


def release(folder: Path) -> None:
    """The training has ended, so another job may go on from its result. Without a claim, this does nothing."""
    if own := _held.pop(Path(os.path.realpath(folder)), None):
        own.end()


def name_own_claim(ending: str) -> str:
    """Return a name for a claim of this job. The ``ending`` has no hyphen."""
    return f"{PREFIX}{_own_job()}-{ending}{SUFFIX}"


def is_claim(name: str) -> bool:
    """Whether an entry has the name of a claim."""
    return name.startswith(PREFIX) and name.endswith(SUFFIX)


# --- the claims in a folder


class _FolderClaims:
    """See :class:`Claims`."""

    def __init__(self, real_folder: Path) -> None:
        self.place = real_folder
        self._is_on_nfs = Mount(real_folder).is_nfs

    def begin(self) -> None:
        _held[self.place] = _Claim(self.place)

    def end(self) -> None:
        release(self.place)

    def list_live(self) -> list[str]:
        own_name = _held[self.place].path.name  # a look at that file would free its lock
        others = [name for name in sorted(os.listdir(self.place)) if is_claim(name) and name != own_name]
        return [name for name in others if self.read_beat(name) is not None]

    def read_beat(self, name: str) -> int | None:
        # A newer NFS server may delegate the file to this host, which then finds another host's lock free.
        trusts_lock = not self._is_on_nfs or _may_be_own(name)
        return _read_beat_or_delete(self.place / name, trusts_lock=trusts_lock)

    def delete(self, name: str) -> None:
        _delete(self.place / name)


class _Claim:
    """The lock is a POSIX lock, which a fork does not inherit. So a DataLoader's process cannot outlast it."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / name_own_claim(secrets.token_hex(8))
        self.prompt = Prompt()
        self._has_ended = threading.Event()
        self._descriptor_in_use = threading.RLock()  # the garbage collector may call end() within a beat

        # Only for reading, because the launcher takes a file that is open for writing for a possible save.
        self._descriptor = os.open(self.path, os.O_RDONLY | os.O_CREAT, 0o666)
        self._is_open = True
        try:
            _return_delegation(self._descriptor)
            self._lock()
        except OSError, ImportError:
            self.end()
            raise
        threading.Thread(target=self._beat, name="rdzv-claim", daemon=True).start()

    def end(self) -> None:
        """Close the file first. NFS would otherwise keep it under another name."""
        with self._descriptor_in_use:
            self._has_ended.set()
            self.close()
        _delete(self.path)

    def close(self) -> None:
        """Close the file, but only once, because its descriptor may be in use again."""
        if self._is_open:
            self._is_open = False
            with suppress(OSError):
                os.close(self._descriptor)

    def _lock(self) -> None:
        import fcntl  # Windows lacks it

        try:
            fcntl.lockf(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in _IS_LOCKED:  # else another job is just testing the lock
                raise

    def _beat(self) -> None:
        while not self._has_ended.wait(BEAT_SECONDS):
            if self.prompt.has_returned():
                self.end()
            with self._descriptor_in_use, suppress(OSError):
                if not self._has_ended.is_set():
                    os.utime(self._descriptor)
                    self._lock()  # a process loses its lock whenever it closes the file, as when it copies the folder


def _return_delegation(descriptor: int) -> None:
    """NFS 4 may delegate an open file to this host. If the host then lost power, a requeue could not open it for 90 s.

    Linux returns a delegation when the file's mode is set, even to the same value.
    """
    with suppress(OSError, AttributeError):  # not every system has modes
        os.fchmod(descriptor, stat.S_IMODE(os.fstat(descriptor).st_mode))


def _own_job() -> str:
    """Return this job's name, as it stands in the name of a file."""
    job = os.environ.get("TORCHELASTIC_RUN_ID") or f"process-{os.getpid()}-on-{socket.gethostname()}"
    if job == "none":
        job = f"{_UNNAMED}{os.getppid()}-on-{socket.gethostname()}"
    return quote(job, safe="")[:150]


def _may_be_own(name: str) -> bool:
    """Whether a claim may be this job's. After a restart, another launcher may have had rank 0 of an unnamed job."""
    job, own_job = _job_of(name), _own_job()
    is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    if is_restart and own_job.startswith(_UNNAMED):
        return job.startswith(_UNNAMED)
    return job == own_job


def _forget_claims() -> None:
    """In a fork, which must neither release the claims of its parent nor keep their files open."""
    while _held:
        _held.popitem()[1].close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_claims)


# --- the claims of other jobs


def _job_of(name: str) -> str:
    return name.removeprefix(PREFIX).rpartition("-")[0]


def _read_beat_or_delete(path: Path, *, trusts_lock: bool) -> int | None:
    """Return the file's time if it counts as locked. Delete it if it is known to be free: its job was killed."""
    try:
        with path.open("r+b") as file:  # opening it makes NFS ask its server for the time
            beat = os.fstat(file.fileno()).st_mtime_ns
            if not trusts_lock:
                return beat
            try:
                os.lockf(file.fileno(), os.F_TLOCK, 0)
            except OSError as error:
                return beat if error.errno in _IS_LOCKED else None
    except OSError:  # it is gone, or belongs to another user
        return None

    _delete(path)
    return None


def _await_end(claims: Claims, rival: str) -> Verdict | None:
    """Wait until this claim has ended, or its job is found dead. Raise if that job lives on."""
    folder = claims.place
    job = unquote(_job_of(rival))
    extend_pause(PATIENCE_SECONDS + 2 * SILENT_SECONDS)
    logger.info("Another job (%s) may still train in %s. Waiting up to %.0f s for it.", job, folder, PATIENCE_SECONDS)

    began_at = last_beat_at = monotonic()
    last_beat = claims.read_beat(rival)
    while True:
        # By chance, one of two jobs that have both stepped back comes first.
        sleep(BEAT_SECONDS * (1 + secrets.randbelow(100)) / 400)
        looked_at = monotonic()  # before the look, so that a slow look makes no live job seem silent
        beat = claims.read_beat(rival)
        if beat is None:
            return None
        if beat != last_beat:
            last_beat, last_beat_at = beat, monotonic()

        verdict = judge(seconds_watched=looked_at - began_at, last_beat_after=last_beat_at - began_at)
        if verdict is Verdict.DEAD:
            claims.delete(rival)  # or each restart of this job would wait for it again
            return verdict
        if verdict is Verdict.ALIVE:
            raise TrainingRefused(
                f"Another job ({job}) trains in {folder}, and each job would resume from the other's model. "
                "End that job, or give this one its own folder."
            )


def _delete(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
