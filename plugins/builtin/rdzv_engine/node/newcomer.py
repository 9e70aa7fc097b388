"""A node that has not been a member yet, beside the job that it finds in its run (rules 10 and 20).

Only a live node can keep it out. A record does not show that its node lives: that of a killed one stays for a TTL.
"""

from __future__ import annotations

from rdzv_core.errors import RendezvousStateError, visible
from rdzv_core.events import OtherJobFound
from rdzv_engine.machine.jobs import Job, Relation, compare, has_other_command, job_of, nodes_of_job
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import Register
from rdzv_engine.machine.rules import Rules
from rdzv_engine.machine.view import View
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.node_lists import read_members, read_roster, readable_records
from rdzv_engine.node.orders import Steps
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings

EXPIRY_DELAY = 1.0
"""Seconds within which a backend notices that a record has expired."""

LARGE_WORLD = 256
"""Beside a job with more members, newcomers leave two TTLs to the leader before each of them reads all records."""


class Newcomer:
    """Compares one node with the job of the register, and finds out whether that job lives."""

    def __init__(self, settings: SessionSettings, clock: Clock, reporter: Reporter) -> None:
        self._settings, self._clock, self._reporter = settings, clock, reporter
        self._own = self._job = Job()
        self._rules = settings.rules
        """Those of the job."""
        self._kin = Relation.SAME
        self._found: str | None = None
        """The open round that the register named when this node came; empty if there was none."""
        self._suspects: frozenset[str] = frozenset()
        """The nodes of the job that had a record at the last look."""
        self._look_at: float | None = None
        self._has_seen_life = False
        self._life = ""
        """The life in which this node has got a rank. It is no newcomer there."""
        self.may_be_next_job = False
        """This node has another command than the job, and has not seen the job live."""
        self.seen_job: Rules | None = None
        """The rules of the last register that it has seen, if that was open; its own if it may have missed one."""
        self.is_stranger = False
        """This node may not join the job, as long as that has nodes."""
        self.has_run: bool | None = None
        """Whether a round may have done this node's own work; None until it has seen one."""

    def begins_in_outage(self) -> None:
        """The store may return empty. A first round with another run key would then end a job that is still away."""
        if self._settings.has_run_key:
            self.seen_job = self._settings.rules

    def see(self, own: Record, register: Register | None) -> bool:
        """Take in the register. Returns True if the job has just proved to live by ending itself."""
        if register is not None:
            self.seen_job = register.rules if register.closed is None else None
        if register is not None and register.life == self._life:
            return False
        was_in_doubt, self.may_be_next_job = self.may_be_next_job, False
        if register is None or register.closed is not None:
            is_found = register is not None and register.round_id == self._found and not register.is_abandoned
            self._found, self._look_at = "", None
            return was_in_doubt and is_found and self._rules == self._settings.rules
        if self._found is None:
            self._found = register.round_id
        self._has_seen_life |= register.round_id != self._found
        self._own, self._job, self._rules = job_of(own), job_of(register), register.rules
        self.may_be_next_job = has_other_command(own, register) and not self._has_seen_life
        return False

    def belongs(self, life: str) -> None:
        """This node has got a rank."""
        self._life, self._has_seen_life, self._look_at = life, True, None
        self.is_stranger = self.may_be_next_job = False

    def begins_anew(self) -> None:
        """The job has ended, and this node belongs to the next one."""
        self.is_stranger, self.has_run = False, None

    def is_refused(self, register: Register | None, *, is_spare: bool) -> Steps[bool]:
        """This node waits without a rank. Returns whether a live node keeps it out."""
        self.is_stranger = False
        if register is None or not register.round_id or register.life == self._life:
            return False
        self._kin = kin = compare(self._own, self._job)
        self.has_run = self.has_run or kin is Relation.SAME
        has_members = register.lost < register.world
        is_unwanted = not kin.may_join or (is_spare and kin is Relation.LOOSE)
        self.is_stranger = register.rules != self._settings.rules or (has_members and is_unwanted)
        if not self._has_seen_life and (self.is_stranger or (has_members and self.may_be_next_job)):
            yield from self._look_for_life(register)
        else:
            self._look_at = None
        return self.is_stranger and self._has_seen_life

    @property
    def wake_at(self) -> float | None:
        """When to look at the records again."""
        return self._look_at

    @property
    def is_kept_out(self) -> bool:
        """Records keep this node out, whether their nodes live or not."""
        return self.is_stranger and bool(self._suspects)

    def _look_for_life(self, register: Register) -> Steps[None]:
        """A record that outlasts a TTL has been renewed."""
        now, ttl = self._clock.monotonic(), register.rules.ttl
        if self._look_at is None:
            self._look_at, self._suspects = now + (2 * ttl if register.world > LARGE_WORLD else 0.0), frozenset()
        if now < self._look_at:
            return
        records = tuple(readable_records((yield from read_roster())))
        view = View(register=register, records=records, members=(yield from read_members(register)))
        earlier = self._suspects
        self._suspects = frozenset(record.node_id for record in nodes_of_job(view, self._settings.rules))
        self._has_seen_life = not self._suspects.isdisjoint(earlier)
        self._look_at = self._clock.monotonic() + ttl + EXPIRY_DELAY
        if self.is_kept_out and not earlier:
            what = "other settings" if self._rules != self._settings.rules else "a different command or master address"
            self._reporter.tell(OtherJobFound, difference=what, patience=ttl + EXPIRY_DELAY)

    def refusal(self) -> RendezvousStateError:
        """Say why this node's program does not run."""
        run, own, job = self._settings.run_id, self._own, self._job
        if self._rules != self._settings.rules:
            text = (
                f"Run '{run}' uses other settings ({self._rules}) than this node was given ({self._settings.rules}). "
                "Start every node with the same --nnodes and keep-alive options, or use another run id."
            )
        elif not self.is_stranger:
            text = (
                f"Run '{run}' has succeeded, but with a different command, working directory or master address: this "
                "node's program has not run. Give each job its own --rdzv-id, or RDZV_RUN_ID with RDZV_OVERRIDE."
            )
        elif self._kin is Relation.OTHER_COMMAND:
            ours = "it with different arguments" if job.program in ("", own.program) else own.program
            text = (
                f"All members of run '{run}' run {job.program or 'their program'}, and this node would run {ours}. "
                "To join them, start this node with their program and arguments; pass what must differ in an "
                "environment variable. To change the command of the job, stop all its nodes first. Only a separate "
                "job needs its own RDZV_RUN_ID."
            )
        elif own.port and job.port:
            text = (
                f"Run '{run}' belongs to another job, with the master {job.master}. This command has {own.master}. If "
                "these are two jobs, give each its own RDZV_RUN_ID. If this is one job, give all its nodes the same "
                "RDZV_RUN_ID."
            )
        else:
            text = (
                f"Run '{run}' belongs to a job with a different command or working directory, so this node's program "
                "has not run. Both jobs got this id by default or from their launcher. Give each job its own "
                "--rdzv-id, or RDZV_RUN_ID with RDZV_OVERRIDE."
            )
        if self.is_kept_out and not self._has_seen_life:
            text += f" If that job was just killed, its id is free in {self._rules.ttl:g} s."
        return RendezvousStateError(visible(text))
