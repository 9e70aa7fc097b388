"""The settings of a session."""

from __future__ import annotations

from dataclasses import dataclass

from rdzv_engine.machine.state.register import Closed
from rdzv_engine.machine.state.rules import Policy, Rules


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionSettings:
    """The settings of a session; all times in seconds."""

    run_id: str
    backend: str
    rules: Rules
    policy: Policy
    bootstrap_timeout: float = 60.0
    scale_up_delay: float = 15.0
    connect_timeout: float = 300.0
    store_outage_timeout: float = 300.0
    closed_ttl: float = 60.0
    fail_when_drained: bool = False
    poll_delay: float = 0.0
    """How much later than usual a node may see a change, because it polls the store less often."""
    has_run_key: bool = False

    @property
    def keep_seconds(self) -> float:
        """How long register and pages outlive the leader's last keep-alive: longer than any outage that we survive."""
        return self.store_outage_timeout + 2 * self.rules.ttl

    def keep_seconds_after(self, end: Closed) -> float:
        """How long a closed register outlives the last node (rule 10). A close by hand refuses newcomers meanwhile."""
        return self.closed_ttl if end.by_hand else max(self.closed_ttl, self.keep_seconds)
