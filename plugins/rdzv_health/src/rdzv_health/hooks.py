"""The hooks. They check nothing until a variable ``RDZV_HEALTH_*`` is set."""

from __future__ import annotations

import logging
import os
import threading

from rdzv_core.hooks import JoinedRound, hookimpl
from rdzv_health.checks import check_node, describe_faults, fabric_id
from rdzv_health.options import read_health_options

logger = logging.getLogger("rdzv_core.health")

FABRIC_DEVICES = "/dev/nvidia-caps-imex-channels"
"""Exists where NVLink connects several nodes."""

_was_fit = threading.Event()


def _is_on() -> bool:
    return any(name.startswith("RDZV_HEALTH_") for name in os.environ)


@hookimpl
def rdzv_node_attributes() -> dict[str, str]:
    """Name the NVLink domain of this node."""
    if not (os.environ.get("RDZV_HEALTH_GPUS") or os.path.exists(FABRIC_DEVICES)):
        return {}
    domain = fabric_id(read_health_options())
    return {"domain": domain} if domain else {}


@hookimpl
def rdzv_before_join() -> str | None:
    """Check this node alone."""
    if not _is_on():
        return None
    values = read_health_options()
    for warning in values.warnings:
        logger.warning("%s", warning)
    findings = check_node(values, retry_for=values["health_retry_timeout"], was_fit=_was_fit.is_set())
    if faults := describe_faults(findings):
        return f"it is not fit ({faults})"
    _was_fit.set()
    if findings:
        logger.info("This node is fit: checked %s.", ", ".join(finding.check for finding in findings))
    return None


@hookimpl
def rdzv_after_join(joined: JoinedRound) -> str | None:
    """Check a node that was a spare again, since it may have waited for days. Then check the members' network."""
    if joined.was_spare and (reason := rdzv_before_join()):
        return reason
    if not _is_on() or joined.world < 2 or (values := read_health_options())["health_pairs"] == "never":
        return None
    from rdzv_health.pairs import check_pairs  # imports torch

    return check_pairs(joined, values)
