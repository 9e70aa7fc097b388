"""The best that a launcher could do for a job."""

from __future__ import annotations

from benchmarks.support.scorecard.job import Job, PlayedRound, by_address


class OracleJob(Job):
    """Its launcher knows each bad machine, and the end of each outage.

    It obeys ``--nnodes``. Like the engine, it exceeds ``--max-restarts`` only to go on without a bad member.
    """

    def form_first_round(self) -> None:
        """Keep the first nodes. Even the oracle acts only after a fault has shown."""

    def restarts_before(self, deadline: float) -> bool:
        return False  # a smaller round is no slower in this model, so a restart for new nodes would gain nothing

    def form_next_round(self, last: PlayedRound) -> bool:
        if any(fault.is_hopeless for fault in self.faults):
            return False

        ends_of_outages = [fault.over_at for fault in self.faults]
        self.now = max(self.now + 1, *ends_of_outages)
        self._replace_bad_nodes()
        if len(self.nodes) < self.setup.min_nodes:
            return False

        failed = self.failures_of(last.interruption)
        has_kept_all_members = all(node in self.nodes for node in self.members)
        if has_kept_all_members and any(self.has_no_restart_left(node) for node in failed):
            return False
        for node in failed:
            node.restarts += 1

        members_first = sorted(self.nodes, key=lambda node: node not in self.members)
        self.members = by_address(members_first[: self.setup.max_nodes])
        return not any(fault.blocks(self) for fault in self.faults)

    def _replace_bad_nodes(self) -> None:
        """Remove the bad nodes that the job can do without, and wait for the replacements that it needs."""
        while True:
            self.admit_arrivals()
            spares_first = sorted(self.nodes, key=lambda node: node in self.members)
            for node in spares_first:
                is_needed = len(self.nodes) + len(self.arrivals) <= self.setup.min_nodes
                if not self.is_healthy(node) and not is_needed:
                    self.remove(node)

            if len(self.nodes) >= self.setup.min_nodes or not self.arrivals:
                return
            self.now = self.next_arrival_at
