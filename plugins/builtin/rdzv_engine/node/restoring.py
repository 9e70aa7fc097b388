"""What a node does when the store lacks something that the node knows (rule 13)."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from rdzv_core.events import (
    RegisterRepublished,
)
from rdzv_engine.machine.follow import (
    Republish,
    may_have_missed_end,
)
from rdzv_engine.machine.register import Closed
from rdzv_engine.node.leading import word
from rdzv_engine.node.lease import Lease
from rdzv_engine.node.node_lists import publish, read_end
from rdzv_engine.node.orders import (
    Steps,
)
from rdzv_engine.node.replica import Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings

TAKEN = Closed(
    by="another node", outcome="failed", reason="a job with another run key has taken the run id", at="an unknown time"
)


class Restorer:
    """Writes the register and the pages again, unless the history says that their life has ended."""

    def __init__(
        self, settings: SessionSettings, *, replica: Replica, lease: Lease, chance: Random, reporter: Reporter
    ) -> None:
        self._settings, self._chance, self._reporter = settings, chance, reporter
        self._replica, self._lease = replica, lease
        self.recorded_end: Closed | None = None
        self._history_read_for = -1
        """``Replica.changes`` when this node last looked for its end in the history."""

    def look_for_end(self) -> Steps[None]:
        """A missing register is no proof that data was lost: the history outlasts a closed one (rule 10)."""
        replica = self._replica
        if replica.known is None or self.recorded_end is not None or self._history_read_for == replica.changes:
            return
        if replica.is_taken:
            self.recorded_end = replica.known.closed or (yield from read_end(replica.known.life)) or TAKEN
        elif may_have_missed_end(replica.stored, replica.known):
            self.recorded_end = yield from read_end(replica.known.life)
            self._history_read_for = replica.changes

    def publish_pages_again(self) -> Steps[None]:
        """Publish the pages once more if the leader misses them and this node, which once led, holds them."""
        register, members = self._replica.stored, self._lease.members
        if self._lease.tenure is not None or register is None or members is None or not register.rollcall:
            return
        if members.round_id == register.round_id:
            yield from publish(members, self._settings.keep)
            self._lease.forget_members()  # only once: rollcall stays set until the round ends
            self._reporter.note(f"published the members of round {register.round} again, as the former leader")

    def republish(self, answer: Republish) -> Steps[None]:
        """Write the newest register that this node knows."""
        known, members = self._replica.known, self._lease.members
        assert known is not None
        if members is not None and members.round_id == known.round_id:
            yield from publish(members, self._settings.keep)
        self._reporter.note(f"{answer.why}; writing it again")
        stored = self._replica.stored  # nodes of older releases go by the revision alone
        revision = max(known.revision, stored.revision + 1 if stored and stored.life == known.life else 0)
        if (yield from self._replica.write(replace(known, revision=revision, write_id=word(self._chance)))):
            self._reporter.tell(RegisterRepublished, revision=known.revision)
