"""One worker's signs of life, and the table of what each sign is good for.

Each kind of sign is kept as the time of the last one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from msgspec import Struct

from rdzv_launcher.worker.samples import Awaited, Gap

NEVER = -math.inf


class Proof(NamedTuple):
    """The fields of :class:`Signs` that answer one question."""

    signs: tuple[str, ...]
    pauses: tuple[str, ...] = ()


_WORK = ("ran", "computed", "read", "wrote", "sent")

MOVE = Proof(("counted", "stepped", "ended"))
"""A *move*: the job gets on."""
AGAINST_STALL = Proof(("stepped", "ended"), ("paused_until", "step_paused_until"))
"""These start ``stall_timeout`` anew."""
AGAINST_HANG = Proof((*MOVE.signs, *_WORK, "unmeasured", "unknown", "debugged"), ("paused_until",))
"""These start ``hang_timeout`` anew. The pause of a callback is not among them, because it would hide a hang."""
AGAINST_LIMIT = Proof((*MOVE.signs, "unknown", "debugged"), ("paused_until",))
"""These start ``stall_timeout`` anew in a program that reports no steps."""
SAVE = Proof(("saving",), ("paused_until", "step_paused_until"))
"""The worker should get more time to end."""


class Signs(Struct, frozen=True, kw_only=True):
    """When a worker last did each thing, on the host's monotonic clock; and what it has said.

    The signs of work are only looked for while it does not move, and ``saving`` only while it ends
    or has a soft notice.
    """

    stepped: float = NEVER
    """It called ``progress()``, also to announce a pause."""
    counted: float = NEVER
    """It began or ended a collective, or replayed a CUDA graph."""
    ran: float = NEVER
    """Its main thread ran Python code, other than a DataLoader's wait for a batch."""
    computed: float = NEVER
    read: float = NEVER
    wrote: float = NEVER
    sent: float = NEVER
    saving: float = NEVER
    """It wrote a file that is no log, waited for its file system to send one, or uploaded."""
    unknown: float = NEVER
    """The launcher could not tell what it does."""
    unmeasured: float = NEVER
    """It may have read, written, sent or ended a collective, and this system does not tell."""
    debugged: float = NEVER
    """A debugger held it."""
    paused_until: float = NEVER
    """The end of the pause that the program has announced."""
    step_paused_until: float = NEVER
    """The end of the last pause, which ``RendezvousCallback`` may have announced."""
    ended: float = NEVER
    """Its program exited, or printed an uncaught exception. A shell may still start another one."""
    has_exited: bool = False
    """The worker has ended for good."""

    raised: float = NEVER
    """Its program printed an uncaught exception, and still lives."""
    recorded: float = NEVER
    """Its error file was first seen."""
    got_sigterm: bool = False
    """A handler of the program has taken SIGTERM."""
    lacks_handler: bool = False
    """The program has no SIGTERM handler of its own, although ours may catch that signal."""

    step: int | None = None
    first_step: int | None = None
    recounts: bool = False
    """Its steps have gone down, as in each epoch."""
    calls: int = 0
    """How often it has progressed without announcing a pause."""
    work: float = 0.0
    """Seconds of its own work in the last step; 0 if it does not say."""
    saved: float = NEVER
    """It said that it has saved its work."""
    asks_for_notices: bool = False
    got_notice: bool = False
    has_callback: bool = False

    has_joined: bool = False
    """It has joined a process group."""
    begun: Mapping[str, int] = {}
    """How many collectives it has begun, by group."""
    pending: tuple[str, ...] = ()
    """The groups in which one may not be complete."""
    awaited: Awaited = Awaited.UNKNOWN
    is_blocked: bool = False
    """It is known to wait for its peers, and its main thread does nothing else."""
    is_mute: bool = False
    """It has a process group, and a call holds the GIL. So it may be waiting, and may have begun more collectives."""
    raised_timeout: float = 0.0
    """The timeout of its process group, if the script has increased it above torch's default; otherwise 0."""
    stack: str = ""
    state: str = ""
    """What is odd about its process, such as ``stopped by a signal``."""
    doers: Mapping[str, str] = {}
    """By sign of work: the process that showed it last."""
    missing_data: Literal["no sample", "no counters"] | None = None
    """Why it is ``unknown``."""
    sampling_error: str = ""
    """The exception that is the cause of ``no counters``, if any."""
    gaps: frozenset[Gap] = frozenset()

    @property
    def is_at_work(self) -> bool:
        """Whether its program has not ended."""
        return self.ended == NEVER

    @property
    def reports_steps(self) -> bool:
        """Whether its program reports steps, or has a callback that will. Announcing pauses does not count."""
        return self.calls > 0 or self.step is not None or self.has_callback

    def last(self, proof: Proof) -> float:
        """Return when it last showed one of these signs."""
        return float(max(getattr(self, name) for name in proof.signs))

    def pause_end(self, proof: Proof) -> float:
        """Return until when one of these pauses lasts."""
        return float(max((getattr(self, name) for name in proof.pauses), default=NEVER))

    def quiet_since(self, proof: Proof) -> float:
        """Return the later of :meth:`last` and :meth:`pause_end`."""
        return max(self.last(proof), self.pause_end(proof))


def last_saving(workers: Iterable[Signs], now: float, *, have_hung: bool = False) -> float:
    """Return when one of these workers was last seen to save; ``now`` if one is in a pause that it has announced.

    ``have_hung`` says that the workers are being stopped because they hang.
    """
    saved_at = NEVER
    for signs in workers:
        # RendezvousCallback announces a pause wherever a save might follow. So for a worker that hangs, or only waits
        # for its peers, only a pause of the program itself counts.
        is_stuck = have_hung or signs.is_blocked
        pause_end = signs.paused_until if is_stuck else signs.pause_end(SAVE)
        if signs.is_at_work and now < pause_end:
            return now
        saved_at = max(saved_at, signs.last(SAVE))
    return saved_at


def furthest_step(workers: Iterable[Signs]) -> int | None:
    """Return the highest step that a worker has said; None if none has."""
    return max((signs.step for signs in workers if signs.step is not None), default=None)
