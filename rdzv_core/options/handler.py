"""The options that all backends have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rdzv_core.options.option import Derived, Option
from rdzv_core.options.plugins import WARM_WORKERS, mark_as_core
from rdzv_core.options.reading import OptionValues

PLACEMENTS = ("sorted", "natural", "stable", "hint", "domain")
RESTARTS = ("always", "if_possible", "never")
_MINIMUM_INTERVALS = 3  # a node that missed fewer keep-alives may only be slow


def ttl_of(values: Mapping[str, Any]) -> float:
    """Return the seconds without a keep-alive after which a node counts as dead."""
    interval: float = values["keep_alive_interval"]
    attempts: int = values["keep_alive_max_attempt"]
    return interval * max(_MINIMUM_INTERVALS, attempts)


def _seconds(
    name: str,
    default: float | Derived,
    sentence: str,
    *,
    or_zero: bool = False,
    aliases: tuple[str, ...] = (),
    needs_launcher: bool = False,
) -> Option:
    return Option(
        name=name,
        kind="duration",
        default=default,
        unit="s",
        above=None if or_zero else 0,
        minimum=0 if or_zero else None,
        aliases=aliases,
        needs_launcher=needs_launcher,
        sentence=sentence,
    )


HANDLER_OPTIONS: tuple[Option, ...] = (
    _seconds(
        "join_timeout",
        600.0,
        "How long a node waits for a round to start. While it is a spare, because the job already has its maximum of "
        "nodes, the time does not count. Under torchrun the default is 900 s.",
        aliases=("timeout",),
    ),
    _seconds(
        "last_call_timeout",
        30.0,
        "How long to wait for more nodes once the minimum has joined. Late nodes do not extend it.",
    ),
    _seconds("close_timeout", 30.0, "Timeout of `set_closed()` and `shutdown()`."),
    _seconds(
        "heartbeat_timeout",
        5.0,
        "Timeout of `is_closed()`. Each backend has its own option for the timeout of its calls.",
    ),
    _seconds("keep_alive_interval", 5.0, "How often a node sends a keep-alive."),
    Option(
        name="keep_alive_max_attempt",
        kind="integer",
        default=3,
        minimum=1,
        maximum=1000,
        sentence="How many keep-alives in a row a node must miss to count as dead; that time is its TTL. Values below "
        "3 mean 3.",
    ),
    _seconds(
        "regroup_timeout",
        Derived("0 s; 1 s if several nodes were lost", lambda _: 0.0),
        "How long to wait for more nodes after a restart, once all remaining nodes of the last round have joined "
        "again. It then replaces `last_call_timeout`.",
        or_zero=True,
    ),
    _seconds(
        "scale_up_delay",
        Derived("one TTL", ttl_of),
        "How long a new node must wait before the running nodes restart their workers to admit it.",
        or_zero=True,
    ),
    _seconds(
        "bootstrap_timeout",
        60.0,
        "How long the members of a new round wait for the address of rank 0 before they give the round up.",
    ),
    Option(
        name="bootstrap_ports",
        kind="ports",
        sentence="The ports for rank 0's stores, if a firewall blocks others; by default any free port. Each round "
        "opens a new store while the last one may still be in use: allow at least three for each `torchrun` on "
        "a machine, or two without `peer_connections`.",
    ),
    _seconds(
        "leave_timeout",
        Derived("half of `join_timeout`", lambda v: v["join_timeout"] / 2),
        "How long a node may take to stop its workers when a round has to restart. After that, the others go on "
        "without it.",
    ),
    Option(
        name="finish_timeout",
        needs_launcher=True,
        kind="duration",
        unit="s",
        minimum=0,
        sentence="How long a launcher whose workers have finished waits for the other nodes; by default until the job "
        "ends. It then exits with 75, unless they need its store.",
    ),
    _seconds(
        "exit_timeout",
        20.0,
        "How long torchrun's workers may take to end by themselves if no next round will come, or none can form yet. "
        "While they write files or have announced a pause, they get up to 5 minutes.",
        or_zero=True,
        needs_launcher=True,
    ),
    _seconds(
        "kill_timeout",
        2.0,
        "The time between SIGTERM and SIGKILL for torchrun's workers after a loss, a failure or a stall. Those that "
        "write files or have announced a pause get torch's 30 s. If you set `--shutdown-timeout`, that is the default.",
        or_zero=True,
        needs_launcher=True,
    ),
    _seconds(
        "connect_timeout",
        300.0,
        "How long a join tries to reach a store that has never answered.",
    ),
    _seconds(
        "store_outage_timeout",
        300.0,
        "How long a store that has answered before may be unreachable, or refuse this node, until a running job or "
        "a join gives up.",
    ),
    Option(
        name="store_poll_interval",
        kind="duration",
        default=0.5,
        unit="s",
        minimum=0.05,
        sentence="The longest pause between two reads of a level-1 backend, which must poll; at most a third of the "
        "TTL. A longer pause saves requests, and slows each restart. Other backends refuse this option.",
    ),
    _seconds(
        "closed_ttl",
        60.0,
        "How long a run id cannot be used after `set_closed()` or `rdzv close`, counted from when the last node "
        "leaves. After a job has succeeded or failed, you can use its id again at once.",
    ),
    _seconds(
        "history_ttl",
        7 * 86400.0,
        "How long the store keeps the history of the run that `rdzv history` shows, after the run has ended. 0: none.",
        or_zero=True,
    ),
    Option(
        name="restart_on_node_loss",
        kind="choice",
        default="always",
        choices=RESTARTS,
        sentence="What the other nodes do when a node is lost. `always`: restart their workers, and wait for new nodes "
        "if too few are left. `if_possible`: restart if enough nodes are left, else let the workers go on. `never`: "
        "let them go on. If they come to their end without the lost member, the job has failed.",
    ),
    Option(
        name="placement",
        kind="choice",
        default="natural",
        choices=PLACEMENTS,
        sentence="How nodes get their ranks: `sorted` by address as text; `natural` by address, with numbers compared "
        "as numbers; `stable`, where nodes keep their last ranks; `hint` by `rank_hint`; `domain`, where the nodes "
        "of one `domain` have consecutive ranks. Slurm and Kubernetes can make `hint` the default; see their guides.",
    ),
    Option(
        name="rank_hint",
        kind="integer",
        minimum=0,
        also_from=("PET_NODE_RANK", "SLURM_NODEID"),
        sentence="The rank that this node asks for; needs `placement=hint`. Nodes that ask for the same rank are "
        "ordered by address, with a warning.",
    ),
    Option(
        name="domain",
        kind="text",
        sentence="The part of the network that this node is in, such as its rack or switch. If it is not set: the "
        "switch in `SLURM_TOPOLOGY_ADDR`, or the attribute `domain` of a hook.",
    ),
    Option(
        name="segment",
        kind="integer",
        minimum=1,
        sentence="With `placement=domain`: a round takes exactly so many nodes of a domain, or none. Other nodes wait "
        "as spares.",
    ),
    Option(
        name="hang_timeout",
        needs_launcher=True,
        kind="duration",
        unit="s",
        above=0,
        sentence="How long ranks may wait for each other or for a DataLoader, while no rank shows a sign of work, "
        "before the round restarts. It works with any program.",
    ),
    Option(
        name="stall_timeout",
        needs_launcher=True,
        kind="duration",
        choices=("auto",),
        unit="s",
        above=0,
        sentence="How long no worker may call `worker.progress()` before the round restarts. `auto`: a multiple of the "
        "usual time between steps. With `hang_timeout`, it also limits a program without such calls that has no "
        "collective for so long.",
    ),
    Option(
        name="drain_bad_nodes",
        needs_launcher=True,
        kind="flag",
        default=False,
        sentence="Whether to leave out a host that fails again and again, and to end a job that gets nowhere. It sets "
        "the defaults of `max_node_failures` and `max_rounds_without_progress`.",
    ),
    Option(
        name="max_node_failures",
        kind="integer",
        default=Derived("3 with `drain_bad_nodes`, else 0", lambda v: 3 if v["drain_bad_nodes"] else 0),
        minimum=0,
        maximum=10,
        sentence="A host that caused a failure or a stall in so many rounds within `failure_window` is drained, if "
        "enough nodes are left. 0: never.",
    ),
    Option(
        name="max_rounds_without_progress",
        kind="integer",
        default=Derived("5 with `drain_bad_nodes`, else 0", lambda v: 5 if v["drain_bad_nodes"] else 0),
        minimum=0,
        sentence="The job ends on all nodes after so many rounds that failed, stalled or lost a node, and reached no "
        "new step. Without `worker.progress()`, rounds of less than a minute count. 0: never. The default outlasts "
        "a fault of two minutes. If the option is not set, five such rounds in a row that hang end any job.",
    ),
    _seconds("failure_window", 3600.0, "For how much time of training a failure counts against its host."),
    Option(
        name="drain_stragglers",
        kind="flag",
        default=False,
        sentence="Whether to drain a host that has been slow for three minutes, if enough nodes are left. Otherwise it "
        "is only reported.",
    ),
    Option(
        name="fail_when_drained",
        kind="flag",
        default=False,
        sentence="Whether a node that is drained or has given notice fails, so that a scheduler replaces it: torchrun "
        "exits with 69 instead of 0. It also exits with 143 after any SIGTERM, and with 75 after a timeout. In a pod, "
        "the backend for Kubernetes makes `true` the default.",
    ),
    _seconds(
        "leave_notice",
        0.0,
        "How long the workers of all nodes get to save their work when this node gets SIGTERM. 0: it leaves at once.",
        or_zero=True,
        needs_launcher=True,
    ),
    Option(
        name="notice_command",
        needs_launcher=True,
        kind="text",
        sentence="A command that the launcher runs again and again. When it exits with 0, this node gives notice and "
        "leaves.",
    ),
    WARM_WORKERS,
    Option(
        name="ready_file",
        needs_launcher=True,
        kind="text",
        sentence="A file that exists while this torchrun is a member of a round, for a readiness probe.",
    ),
    Option(
        name="lock_files",
        kind="flag",
        default=True,
        sentence="Whether each node locks a file in the temporary folder. If a launcher was killed and you start it "
        "again on the same host, the new one then knows at once that the old one is dead, and does not wait for a TTL.",
    ),
    Option(
        name="peer_connections",
        kind="flag",
        default=True,
        sentence="Whether the nodes of a round hold connections to rank 0. If a launcher is killed, the others see "
        "this at once, and do not wait for a TTL.",
    ),
    Option(
        name="run_key",
        kind="text",
        secret=True,
        sentence="A secret that all nodes of the run have. Each signs what it stores, and rejects what is not signed "
        "with it. Set it in the environment: other users can read a command line.",
    ),
    Option(
        name="run_key_file",
        kind="text",
        sentence="A file whose first line is the `run_key`.",
    ),
    Option(
        name="store_tls",
        kind="choice",
        default="auto",
        choices=("auto", "required", "off"),
        sentence="TLS for the TCPStores of a run, with keys that are derived from the `run_key`; needs torch 2.16. "
        "`auto`: if all nodes can. `required`: a node fails otherwise.",
    ),
    Option(
        name="allow_default_run_id",
        kind="flag",
        default=False,
        sentence="Whether to allow the run id `none`, which torchrun uses without `--rdzv-id`, on a store that is not "
        "on this machine.",
    ),
)
"""The options that all backends have."""
mark_as_core(HANDLER_OPTIONS)


def join_timeout_of(values: OptionValues) -> float:
    """Return the seconds that a node waits for a round. If torch's ``timeout`` is shorter, the last call is added."""
    join, last_call = values["join_timeout"], values["last_call_timeout"]
    extends = join <= last_call and values.sources["join_timeout"] == "config timeout"
    return float(join + last_call if extends else join)


def doubts(values: Mapping[str, Any]) -> tuple[str, ...]:
    """Return a warning for each likely mistake in the values of :data:`HANDLER_OPTIONS`."""
    last_call, join = (
        values["last_call_timeout"],
        join_timeout_of(values) if isinstance(values, OptionValues) else values["join_timeout"],
    )
    if last_call < join:
        return ()
    return (
        f"last_call_timeout ({last_call:g} s) is not below join_timeout ({join:g} s): no round with fewer nodes than "
        f"the maximum can complete in time.",
    )
