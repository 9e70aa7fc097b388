"""Starts nodes that each have a loopback address of their own, so that a verdict can name a host."""

from __future__ import annotations

from tests.jobs.launcher import CONF, Job, Node
from tests.jobs.queries import (
    host,
)

HOSTS = {name: f"127.0.0.{number}" for number, name in enumerate("abcdef", 1)}
STEADY = {**CONF, "keep_alive_interval": 20}
"""No node counts as dead because the machine is busy."""
WATCHES = "SIGTERM gives the workers"
"""What a launcher with ``leave_notice`` says when it begins to watch its workers."""


def start(job: Job, name: str, *arguments: str, **environment: str) -> Node:
    """Start a node with an address of its own. If a node hosts the store, it is the first one."""
    job.local_addr = HOSTS[name]
    node = job.start(name, *arguments, **environment)
    job.wait(lambda: job.backend != "rdzv-c10d" or host(job), "the store")
    return node
