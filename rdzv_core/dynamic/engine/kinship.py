"""What a node that has not been a member yet is to the job of its run, and when it is refused (rule 20)."""

from __future__ import annotations

from rdzv_core.dynamic.engine.settings import SessionSettings
from rdzv_core.dynamic.machine.jobs import Job, Kin, compare, job_of
from rdzv_core.dynamic.machine.register import Register
from rdzv_core.errors import RendezvousStateError, visible


class Kinship:
    """Compares one node with the rounds that it sees."""

    def __init__(self, settings: SessionSettings) -> None:
        self._settings = settings
        self._own = self._job = Job()
        self._kin = Kin.SAME
        self._found: str | None = None
        """The round that the register named when this node came."""
        self._stranger_since: float | None = None
        self.has_run: bool | None = None
        """Whether a round may have done this node's own work; None until it has seen one."""

    @property
    def is_stranger(self) -> bool:
        """The run belongs to another job, as long as that has nodes."""
        return self._stranger_since is not None

    def see(self, own: Job, register: Register | None, now: float, *, is_spare: bool) -> None:
        """Take in a register whose round does not have this node; None if the run has no open one."""
        if self._found is None:
            self._found = register.round_id if register is not None else ""
        if register is None or not register.round_id:
            self._stranger_since = None
            return
        self._own, self._job = own, job_of(register)
        self._kin = compare(own, self._job)
        self.has_run = self.has_run or self._kin is Kin.SAME
        if register.lost < register.world and (not self._kin.may_join or (is_spare and self._kin is Kin.LOOSE)):
            self._stranger_since = now if self._stranger_since is None else self._stranger_since
        else:
            self._stranger_since = None

    def belongs(self) -> None:
        """This node has got a seat."""
        self._stranger_since = None

    def is_refused(self, register: Register, now: float, *, is_spare: bool, leads: bool) -> bool:
        """Not at once, because the nodes of the other job may be dead. Then a leader says so within two TTLs."""
        if self._stranger_since is None:
            return False
        rules = self._settings.rules
        is_likely = is_spare and not leads and self._kin is not Kin.OTHER_COMMAND
        patience = rules.interval / 2 if is_likely else 2 * rules.ttl
        return register.round_id != self._found or now > self._stranger_since + patience

    def refusal(self) -> RendezvousStateError:
        """Say why this node's program does not run."""
        run, own, job = self._settings.run_id, self._own, self._job
        if not self.is_stranger:
            text = (
                f"Run '{run}' has succeeded, but with another command, working directory or master: this node's "
                "program has not run. Give each job its own --rdzv-id, or RDZV_RUN_ID with RDZV_OVERRIDE."
            )
        elif self._kin is Kin.OTHER_COMMAND:
            ours = "it with other arguments" if job.program in ("", own.program) else own.program
            text = (
                f"All members of run '{run}' run {job.program or 'their program'}, and this node would run {ours}. "
                "Give each job, and each command of a script, its own RDZV_RUN_ID."
            )
        elif own.port and job.port:
            text = (
                f"Run '{run}' belongs to another job, with the master {job.master}. This command has {own.master}. "
                "If these are two jobs, give each its own RDZV_RUN_ID. If they are one, give all its nodes the same."
            )
        else:
            text = (
                f"Run '{run}' belongs to a job with another command or working directory. Both got this id by default "
                "or from their launcher, so this node's program has not run. Give each job its own --rdzv-id, or "
                "RDZV_RUN_ID with RDZV_OVERRIDE."
            )
        return RendezvousStateError(visible(text))
