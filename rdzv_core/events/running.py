"""The events of a running job: restarts, lost nodes, outages of the store, and the end."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Literal

from rdzv_core.errors import see
from rdzv_core.events.base import Event
from rdzv_core.text import counted

LeaveKind = Literal["preempted", "interrupted", "finish_timeout", "unfit", "other"]
"""Why a node leaves: a scheduler has sent a signal; its user has pressed Ctrl-C; its workers have finished, and it
waits no longer for the others; it cannot run workers any more; or anything else."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundDisturbed(Event):
    """This node's round ends: its launcher restarts the workers in a new round, if one can form."""

    round: int
    """The number of the round."""
    reason: str
    """Why the round ends."""
    outlook: str = "ready"
    """``ready``; ``short`` if too few nodes are here for the next round; ``failing`` if no restart is left."""
    cause: str = ""
    """``loss``, ``failure``, ``stall``, ``unreachable``, ``admission`` for a new node, or ``request``.

    A request is a command of a user, a preemption, or the drain of a slow host.
    """
    standstill: float = 0.0
    """After a stall: the seconds for which the workers of this node had made no progress when it last reported that."""

    def _text(self) -> str:
        if self.outlook == "failing":
            return f"Round {self.round} cannot continue, and a node has no restart left ({self.reason})"
        if self.outlook == "short":
            return f"Round {self.round} cannot continue until enough nodes are here ({self.reason})"
        if self.cause == "stall":
            # The reason of a stall begins with these words. The rest says where the workers are stuck.
            places = self.reason.removeprefix("no worker progresses: ")
            # Say "Stopping" and not "Restarting", because the job may end after a stall.
            return f"Round {self.round} has stalled (a hang): {places}. Stopping the workers"
        return f"Restarting the workers of round {self.round} ({self.reason})"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressResumed(Event):
    """A worker of this node has called ``progress()`` for the first time after a restart."""

    template = "Round {round} progresses: the restart cost {outage:.1f} s"

    round: int
    """The number of the round."""
    rank: int
    """The rank of this node."""
    outage: float
    """Seconds since the last ``progress()`` on this node before the restart."""
    last_round: int = 0
    """The round of that call; 0 if it is not known."""
    repeated: int | None = None
    """How many steps the workers must do a second time; None if their steps do not show that."""
    repeated_seconds: float = 0.0
    """How long these steps take at the pace before the restart; 0 if that is not known."""

    def _text(self) -> str:
        steps = f", and {counted(self.repeated, 'step')} to repeat" if self.repeated else ""
        return self.template.format(**self._facts()) + steps


@dataclass(frozen=True, slots=True, kw_only=True)
class StartedOver(Event):
    """The workers of this node begin at step 0 or 1, although an earlier round reached a much later step."""

    level = logging.WARNING
    template = (
        f"Round {{round}} begins at step {{step}}, although round {{last_round}} reached step {{reached:,}}. Unless "
        "the program resets its step count in each epoch or phase, that work is lost. The likely cause: no "
        "checkpoint is loaded. The script may not look for one, or look in another folder, or none was saved yet. "
        f"{see('It starts from step 0')}"
    )

    round: int
    """The number of the round."""
    rank: int
    """The rank of this node."""
    step: int
    """The step at which the workers begin."""
    last_round: int
    """The round that got furthest."""
    reached: int
    """The step that the earlier round had reached."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingChanged(Event):
    """A trainer's callback found that the global batch or the data loader position differs from the checkpoint."""

    level = logging.DEBUG  # the callback has warned on each node
    template = "In round {round}, the trainer's callback warns: {reason}"

    round: int
    """The number of the round."""
    rank: int
    """The rank of this node."""
    reason: str
    """The callback's warning."""
    left_out: int = 0
    """About how many samples all resumes of this training have skipped."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDiffers(Event):
    """The job may not be what its owner thinks: its size or its script has changed, or its nodes are not alike."""

    level = logging.WARNING
    template = "{reason}"

    round: int
    """0 before this node's first one."""
    rank: int
    """That of this node; 0 before its first round."""
    reason: str
    """What differs, in a sentence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NoticeReceived(Event):
    """The round restarts soon, so the workers of this node should save their work."""

    level = logging.WARNING
    template = "Round {round} restarts when all workers have saved, or in {patience:.0f} s: {reason}"

    round: int
    """The number of the round."""
    patience: float
    """Seconds that the workers get to save."""
    reason: str
    """Why the round restarts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSuperseded(Event):
    """The others formed a new round without this node."""

    level = logging.WARNING
    template = "The job has continued without this node, which is in round {round}: {reason}"

    round: int
    """The round that this node is in."""
    reason: str
    """What this node has read about the new round."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostKeptOut(Event):
    """This node has read that another is drained."""

    level = logging.WARNING
    template = "The job keeps {host} out: {reason}"

    round: int
    """The number of the round."""
    host: str
    """Its address, or its node id."""
    reason: str
    """Why it was drained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostSwapped(Event):
    """The rounds keep failing, so a member has become a spare. If the job now recovers, its host may be broken."""

    level = logging.WARNING
    template = "Round {round} swaps {host} with a spare: {reason}"

    round: int
    """The number of the first round without that member."""
    host: str
    """Its address."""
    reason: str
    """How many rounds have failed, and how the last one did."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LauncherDied(Event):
    """The process of another node has died without leaving the run, so this node withdraws it."""

    level = logging.WARNING
    template = "The launcher on {addr} has died"

    dead: str
    """The id of the other node."""
    addr: str
    """Its address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostSilent(Event):
    """Another member answers neither on its connection nor through the store, so this node withdraws it."""

    level = logging.WARNING
    template = "Host {addr} does not answer: it has lost power or its network"

    dead: str
    """The id of the other node."""
    addr: str
    """Its address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreLost(Event):
    """The backend's store does not answer. Repeated each minute until it does."""

    level = logging.WARNING

    error: str
    """The last error, without secrets."""
    at_work: bool
    """Whether workers run on this node."""
    patience: float
    """Seconds until this node gives up; 0.0 if it does not retry, or can go on without the call."""
    is_partial: bool = False
    """The backend answers other calls, as a full one does."""

    def _text(self) -> str:
        if self.is_partial:
            problem = f"The {self.backend} backend refuses some calls of this node"
        else:
            problem = f"This node cannot reach the {self.backend} backend"
        workers = "; its workers keep running" if self.at_work else ""
        retries = f"; retrying for {self.patience:.0f} s" if self.patience > 0 else ""
        return f"{problem}{workers}{retries}: {self.error}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreCrowded(Event):
    """A level-1 store answers, but other nodes keep this one from writing. Sent at most once a minute."""

    level = logging.WARNING
    template = "This node waits for its turn to write to the {backend} backend. {error}"

    error: str
    """The last error, with the remedy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreBack(Event):
    """The backend's store answers again."""

    level = logging.WARNING
    template = "This node reaches the {backend} backend again after {outage:.1f} s"

    outage: float
    """Seconds since it last answered."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreUnreadable(Event):
    """The store answers, but this member cannot read or use its data. Sent once in a round."""

    level = logging.WARNING
    template = (
        "This node cannot use the data in the {backend} backend; its workers keep running, but may miss a restart: "
        "{error}"
    )

    error: str
    """What is wrong with the data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewsRelayed(Event):
    """This node cannot reach the store, and another has told it that its round or its job ends."""

    level = logging.WARNING
    template = "{addr} cannot reach the backend, but another node has told it that the round ends"

    addr: str
    """The address of this node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegisterRepublished(Event):
    """The store had lost the run's register, and this node restored it."""

    level = logging.WARNING
    template = "The {backend} backend lost the state of run '{run_id}': this node restored revision {revision}"

    revision: int
    """The number of the register's write that was restored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FinishAwaited(Event):
    """The workers of this node have finished, and others have not. Repeated each minute."""

    template = "This node has finished, and waits for the end of round {round}; {reason}"

    round: int
    """The number of the round."""
    reason: str
    """What this node knows about the others, in words."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunClosed(Event):
    """The run is closed: no further round will complete."""

    by: str
    """The node that closed it."""
    outcome: str
    """How the job ended, in a word; ``closed`` if it was closed by hand."""
    reason: str
    """Why it was closed."""
    life: str = ""
    """Distinguishes this job from others with the same run id."""
    round: int = 0
    """Its last round; 0 if there was none, or if it is not known."""

    def _text(self) -> str:
        how = "by hand" if self.outcome == "closed" else self.outcome
        return f"The job has ended ({how}): {self.reason}"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeLeft(Event):
    """This node left the run; the others may continue."""

    reason: str
    """Why it left, for people."""
    kind: LeaveKind = "other"
    """Why it left in one word, for programs."""

    def _text(self) -> str:
        text = "This node leaves the run"
        return f"{text}: {self.reason}" if self.reason else text
