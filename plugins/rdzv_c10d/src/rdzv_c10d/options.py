"""The options of the backends ``c10d`` and ``static``."""

from __future__ import annotations

from rdzv_core.options import Option

__all__ = ["C10D_OPTIONS", "STATIC_OPTIONS"]

C10D_OPTIONS: tuple[Option, ...] = (
    Option(
        name="store_type",
        kind="choice",
        default="tcp",
        choices=("tcp", "file"),
        sentence="`tcp`: a TCPStore at the endpoint, hosted by one of the nodes. `file`: a FileStore; the endpoint is "
        "then the path of a file that all nodes share.",
    ),
    Option(
        name="is_host",
        kind="flag",
        sentence="Whether this node hosts the store. By default the node that has the endpoint's address hosts it. "
        "With `true`, failing to host it is an error.",
    ),
    Option(
        name="read_timeout",
        kind="duration",
        default=60.0,
        unit="s",
        above=0,
        sentence="Timeout of connecting in `create_backend`, of `get` and `wait` on its store, "
        "and of opening a FileStore.",
    ),
    Option(
        name="call_timeout",
        kind="duration",
        default=2.0,
        unit="s",
        above=0,
        maximum=60,
        sentence="How long a call waits for each answer of the store, capped at `read_timeout`. Keep it well below "
        "`keep_alive_interval`.",
    ),
    Option(
        name="failover_timeout",
        kind="duration",
        default=3.0,
        unit="s",
        above=0,
        sentence="If the endpoint lists several nodes and none has responded for this long, the next node in the list "
        "hosts a new store.",
    ),
    Option(
        name="use_libuv",
        kind="flag",
        sentence="Whether a TCPStore that this node hosts uses libuv. By default torch decides. If torch was built "
        "without libuv, the store works without it and logs a warning. From torch 2.16 on, it always uses libuv.",
    ),
)
"""The options of ``c10d``, besides those of the handler."""

STATIC_OPTIONS: tuple[Option, ...] = (
    Option(
        name="rank",
        kind="integer",
        minimum=0,
        also_from=("PET_NODE_RANK",),
        sentence="The rank of this node; torchrun sets it from --node-rank.",
    ),
    Option(
        name="timeout",
        kind="duration",
        default=600.0,
        unit="s",
        above=0,
        sentence="How long to wait for the other nodes, and the store's timeout for a missing key.",
    ),
)
"""All options of ``static``."""
