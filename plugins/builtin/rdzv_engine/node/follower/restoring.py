"""What a node does when the store lacks something that the node knows (rule 13)."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from rdzv_core.events import RegisterRepublished
from rdzv_engine.machine.follow import Republish, may_have_missed_end
from rdzv_engine.machine.state.register import Closed
from rdzv_engine.node.base.node_lists import publish_pages, read_end
from rdzv_engine.node.base.orders import Steps
from rdzv_engine.node.base.random_ids import random_id
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.node.base.reporter import Reporter
from rdzv_engine.node.base.settings import SessionSettings
from rdzv_engine.node.leader.lease import Lease

END_BY_TAKEOVER = Closed(
    by="another node", outcome="failed", reason="a job with another run key has taken the run id", at="an unknown time"
)
"""The end of a job whose run id was taken in this way, if neither its register nor the history has its real end."""


class Restorer:
    """Writes a lost register and list of members again, unless the history says that their job has ended."""

    def __init__(
        self, settings: SessionSettings, *, replica: Replica, lease: Lease, rng: Random, reporter: Reporter
    ) -> None:
        self._settings = settings
        self._replica = replica
        self._lease = lease
        self._rng = rng
        self._reporter = reporter
        self.recorded_end: Closed | None = None
        """How this node's job has ended, if the stored register does not show that any more."""
        self._checked_update_count = -1
        """``Replica.update_count`` at the last search of the history for this job's end; -1 before the first."""

    def look_for_end(self) -> Steps[None]:
        """If the register of this node's job is gone, look in the history whether the job has ended (rule 10).

        A closed register expires. A node that took that for lost data would write its register, and run the job again.
        """
        replica = self._replica
        own_register = replica.own_job_register
        if own_register is None or self.recorded_end is not None:
            return  # this node has no job yet, or knows its end already
        if self._checked_update_count == replica.update_count:
            return  # one read for each change of the register is enough

        if replica.is_run_taken_over:  # a job with another run key has the run, so this node's job is over in any case
            end = own_register.closed
            if end is None:
                end = yield from read_end(own_register.life)
            self.recorded_end = end or END_BY_TAKEOVER
        elif may_have_missed_end(replica.last_seen, own_register):  # the store has no register, or that of another job
            self.recorded_end = yield from read_end(own_register.life)
            self._checked_update_count = replica.update_count

    def publish_pages_again(self) -> Steps[None]:
        """Store the round's list of members (its pages) again, if this node once led and still has that list.

        The present leader says that it misses the list by setting ``asks_for_claims`` in the register.
        """
        register = self._replica.last_seen
        if register is None or not register.asks_for_claims:
            return
        if self._lease.term is not None:
            return  # this node is the leader that misses them
        members = self._lease.members
        if members is None or members.round_id != register.round_id:
            return  # it does not have the members of this round

        yield from publish_pages(members, self._settings.keep_seconds)
        self._lease.forget_members()  # only once: ``asks_for_claims`` stays set until the round ends
        self._reporter.note(f"published the members of round {register.round} again, as the former leader")

    def republish(self, answer: Republish) -> Steps[None]:
        """Write the newest register that this node knows back into the store, which has none or an older one.

        ``answer.why`` says, for the log, what the store has lost.
        """
        own_register = self._replica.own_job_register
        assert own_register is not None

        # The pages come first, so that each node that reads the register finds them.
        members = self._lease.members
        if members is not None and members.round_id == own_register.round_id:
            yield from publish_pages(members, self._settings.keep_seconds)
        self._reporter.note(f"{answer.why}; writing it again")

        # Revisions must grow within a life: a node that sees one again, with another write id, concludes data loss.
        last_seen = self._replica.last_seen
        revision = own_register.revision
        if last_seen is not None and last_seen.life == own_register.life:
            revision = max(revision, last_seen.revision + 1)

        register = replace(own_register, revision=revision, write_id=random_id(self._rng))
        is_written = yield from self._replica.write(register)
        if is_written:  # the event names the revision that was restored, even if it was written with a higher number
            self._reporter.emit(RegisterRepublished, revision=own_register.revision)
