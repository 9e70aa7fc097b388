"""The hooks. They check nothing until an option ``health_*`` is set.

A hook that returns a reason keeps this node out of the run.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Sequence

from rdzv_core.hooks import JoinedRound, hookimpl
from rdzv_core.options import Option, OptionValues
from rdzv_health.checks import check_node, describe_faults, fabric_id
from rdzv_health.options import OPTIONS

logger = logging.getLogger("rdzv_core.health")

FABRIC_DEVICES = "/dev/nvidia-caps-imex-channels"
"""Exists where NVLink connects several nodes."""

_was_fit = threading.Event()
"""Set once this node has passed its checks.

From then on, any failure of the user's ``health_command`` counts as temporary and is retried, whatever its exit status.
"""


@hookimpl
def rdzv_options() -> Sequence[Option]:
    """Declare the options of the checks."""
    return OPTIONS


@hookimpl
def rdzv_node_attributes(options: OptionValues) -> dict[str, str]:
    """Name the NVLink domain of this node."""
    may_have_fabric = options["health_gpus"] or os.path.exists(FABRIC_DEVICES)
    if not may_have_fabric:
        return {}
    domain = fabric_id(options)
    return {"domain": domain} if domain else {}


@hookimpl
def rdzv_before_join(options: OptionValues) -> str | None:
    """Run the checks that need no other node. Return why this node must stay out; None if it may join."""
    is_any_option_set = any(options.sources[option.name] != "default" for option in OPTIONS)
    if not is_any_option_set:
        return None

    findings = check_node(options, retry_for=options["health_retry_timeout"], was_fit=_was_fit.is_set())
    if faults := describe_faults(findings):
        return f"it is unhealthy ({faults})"

    _was_fit.set()
    # Each check that has run gives a finding. There is none if only `health_pairs` is on, which runs after the join.
    if findings:
        logger.info("This node is healthy: checked %s.", ", ".join(finding.check for finding in findings))
    return None


@hookimpl
def rdzv_after_join(joined: JoinedRound, options: OptionValues) -> str | None:
    """Check a node that was a spare again, since it may have waited for days. Then check the members' network."""
    if joined.was_spare and (reason := rdzv_before_join(options)):
        return reason

    is_alone = joined.world < 2
    if is_alone or options["health_pairs"] == "never":
        return None
    from rdzv_health.pairs import check_pairs  # imports torch

    return check_pairs(joined, options)
