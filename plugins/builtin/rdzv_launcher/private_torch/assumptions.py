"""What we assume about torch beyond its public interface, and about the system, each with a check.

A launcher runs ``AT_START``, and ``rdzv doctor`` runs ``ALL``. To rely on one more private thing, add it here.
"""

from __future__ import annotations

import dis
import inspect
import itertools
import json
import logging
import os
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, cached_property
from importlib import import_module
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any

from rdzv_core.kit import store_tls
from rdzv_core.kit.tcp_store import borrow_socket, serve_tcp_store
from rdzv_core.options import OptionError
from rdzv_launcher.proc import sources
from rdzv_launcher.worker import collectives

logger = logging.getLogger("rdzv_core.torchrun")

ROLE, RANKS = "torchelastic/role_info/", "torchelastic/assigned_ranks/"
"""The prefixes of the keys of torch's exchange of roles: what each member writes, and what rank 0 answers."""

TERMINAL = "torchelastic/agent/terminal_state"
"""The prefix of the keys of torch's exit barrier."""

MADE_UP_ID = "run_id"
"""The variable of ``launch_agent`` that is set only if torch has chosen the run id."""

LAUNCHER = "torch.distributed.run"
"""The module whose frames show that torchrun calls us."""

ADVICE = "Upgrade rdzv-core, or use another version of torch."


def ranks_among_equals(role: bytes, rank: int, world: int) -> bytes:
    """Return what rank 0 would answer this node if all members had its ``role``."""
    workers = json.loads(role)["local_world_size"]
    return json.dumps([rank * workers, world * workers] * 2).encode()


def is_torchs_signal_handler(handler: object) -> bool:
    """Return whether torch's agent has installed this signal handler."""
    return str(getattr(handler, "__module__", "")).startswith("torch.distributed.elastic.")


@cache
def find_signal_handler() -> tuple[ModuleType, str] | None:
    """Return the module and the name under which torch looks up the signal handler that it installs."""
    with suppress(AttributeError):
        context = torch_module("elastic.multiprocessing").PContext
        module = sys.modules[context.__module__]
        for name in (name for code in _methods(context, "signal") for name in code.co_names):
            if inspect.isfunction(one := vars(module).get(name)) and "SignalException" in one.__code__.co_names:
                return module, name
    return None


def torch_module(name: str) -> Any:
    """Import a module below ``torch.distributed``."""
    return import_module(f"torch.distributed.{name}")


@dataclass(frozen=True)
class Assumption:
    """One private thing of torch."""

    check: Callable[[], bool]
    subject: str
    loss: str
    """What happens if it has changed."""
    options: tuple[str, ...] = ()
    """The options that cannot work then."""

    @cached_property
    def holds(self) -> bool:
        """Whether the installed torch passes the check."""
        try:
            return self.check()
        except Exception:  # another torch may raise anything
            logger.debug("The check of %s has raised an error.", self.subject, exc_info=True)
            return False

    @property
    def complaint(self) -> str:
        """What to tell the user if it does not hold."""
        return f"rdzv-core does not recognize {self.subject} in torch {_version()}: {self.loss}."

    def refusals(self, options: Mapping[str, Any]) -> list[str]:
        """Return a sentence for each of these options that is set and cannot work."""
        lost = [name for name in self.options if options[name] and not self.holds]
        return [f"Option '{name}' cannot work. {self.complaint}" for name in lost]


def check_at_start(options: Mapping[str, Any]) -> None:
    """Warn of each assumption that does not hold.

    Raises:
        OptionError: An option needs one of them.
    """
    refusals = [f"{text} {ADVICE}" for assumption in (*AT_START, COUNTERS) for text in assumption.refusals(options)]
    name = next((name for name in collectives.RECORDER_VARIABLES if name in os.environ), "")
    if options["hang_timeout"] and name and os.environ[name].strip() == "0":
        refusals.append(f"Option 'hang_timeout' cannot work: with {name}=0, torch counts no collectives. Unset it.")
    if refusals:
        raise OptionError(refusals)
    for assumption in AT_START:
        if not assumption.holds:
            logger.warning("%s %s", assumption.complaint, ADVICE)
    if options["hang_timeout"] or options["stall_timeout"]:
        for text in describe_missing_sources():
            logger.warning("%s", text)


def describe_missing_sources() -> list[str]:
    """Name each source of facts about workers that this system lacks, and say what follows."""
    return [source.value for source in sources.missing()]


def recorder_variables() -> dict[str, str]:
    """Return the variables that turn the flight recorders on, with the size that later versions have by default."""
    is_on = _version() >= "2.13" or collectives.RECORDER_VARIABLES[-1] in os.environ
    return {} if is_on else {collectives.RECORDER_VARIABLES[-1]: "2000"}


def _version() -> Any:
    return import_module("torch").__version__


def _methods(kind: type, naming: str) -> list[CodeType]:
    """Return the code of the methods that use a name."""
    codes = (inspect.unwrap(method).__code__ for _, method in inspect.getmembers(kind, inspect.isfunction))
    return [code for code in codes if naming in code.co_names]


def _calls(kind: type, method: str, arguments: int) -> bool:
    return bool(_methods(kind, method)) and len(inspect.signature(getattr(kind, method)).parameters) == 1 + arguments


def _sets(kind: type, attribute: str) -> bool:
    steps = (step for code in _methods(kind, attribute) for step in dis.get_instructions(code))
    return any(step.opname == "STORE_ATTR" and step.argval == attribute for step in steps)


def _agent() -> Any:
    return torch_module("elastic.agent.server.local_elastic_agent").LocalElasticAgent


def _check_launcher() -> bool:
    return bool(inspect.unwrap(torch_module("run").main).__globals__["__name__"] == LAUNCHER)


def _check_result() -> bool:
    """``launch_agent`` keeps what the agent's ``run()`` returns in a variable, and calls ``shutdown()`` itself."""
    code = inspect.unwrap(torch_module("launcher").launch_agent).__code__
    steps = itertools.dropwhile(lambda step: step.argval != "run", dis.get_instructions(code))
    after_call = next(step for before, step in itertools.pairwise(steps) if before.opname.startswith("CALL"))
    return after_call.opname.startswith("STORE_") and "shutdown" in code.co_names


def _check_made_up_id() -> bool:
    return MADE_UP_ID in inspect.unwrap(torch_module("launcher").launch_agent).__code__.co_varnames


def _check_monitor() -> bool:
    """The agent calls ``_monitor_workers(group)``, and counts down ``_remaining_restarts``."""
    return _calls(_agent(), "_monitor_workers", 1) and _sets(_agent(), "_remaining_restarts")


def _check_processes() -> bool:
    """The agent's ``_pcontext`` has a handle of each worker, and stops workers only in ``_close()``."""
    api = torch_module("elastic.multiprocessing.api")
    has_handles = _sets(api.SubprocessContext, "subprocess_handlers") and _sets(api.SubprocessHandler, "proc")
    return has_handles and _sets(api.MultiprocessContext, "_pc") and bool(_methods(api.PContext, "_close"))


def _check_start() -> bool:
    return _calls(_agent(), "_start_workers", 1)


def _check_restart_count() -> bool:
    """The agent derives the variable from ``_remaining_restarts``."""
    return any("TORCHELASTIC_RESTART_COUNT" in _texts(code) for code in _methods(_agent(), "_remaining_restarts"))


def _texts(code: CodeType) -> list[object]:
    """Return the constants of a function. The keys of a dictionary may be one tuple."""
    return [one for constant in code.co_consts for one in (constant if isinstance(constant, tuple) else [constant])]


def _check_error_files() -> bool:
    return _sets(_agent(), "_pcontext") and _sets(torch_module("elastic.multiprocessing").PContext, "error_files")


def _check_stderr_files() -> bool:
    return _sets(torch_module("elastic.multiprocessing").PContext, "stderrs")


def _check_signals() -> bool:
    """``PContext`` installs a signal handler that we recognize."""
    place = find_signal_handler()
    return place is not None and is_torchs_signal_handler(getattr(*place))


def _check_roles() -> bool:
    """Let torch rank the second of three nodes by an answer of ours."""
    written: dict[str, bytes] = {}

    def get(key: str) -> bytes | None:
        return ranks_among_equals(written[f"{ROLE}1"], 1, 3) if key.startswith(RANKS) else None

    store, spec = SimpleNamespace(set=written.__setitem__, get=get), SimpleNamespace(role="any", local_world_size=2)
    first = inspect.unwrap(_agent()._assign_worker_ranks)(None, store, 1, 3, spec)[0]
    return [first.global_rank, first.world_size, first.role_rank, first.role_world_size] == [2, 6, 2, 6]


def _check_exit_barrier() -> bool:
    return TERMINAL in vars(torch_module("elastic.agent.server.api")).values()


def _check_loader_signals() -> bool:
    """A process of a DataLoader looks up the function that sets its handlers when it starts."""
    utils, name = import_module("torch.utils.data._utils"), "_set_worker_signal_handlers"
    return hasattr(utils.signal_handling, name) and name in inspect.unwrap(utils.worker._worker_loop).__code__.co_names


def _check_loader_classes() -> bool:
    data = import_module("torch.utils.data")
    iterator, fetch = data.dataloader._BaseDataLoaderIter, data._utils.fetch
    return all(map(callable, (iterator.__next__, fetch._MapDatasetFetcher.fetch, fetch._IterableDatasetFetcher.fetch)))


def _check_counters() -> bool:
    """Groups count the collectives that have begun, and a flight recorder those that are complete.

    torch 2.6 has a recorder only for NCCL.
    """
    native, world = import_module(collectives.NATIVE_MODULE), import_module(collectives.PYTHON_MODULE)._world
    has_groups = isinstance(world.pg_names, dict) and hasattr(native.ProcessGroup, "_device_types")
    counts = hasattr(native.ProcessGroup, "_get_backend") and hasattr(native.Backend, "_get_sequence_number_for_group")
    has_nccl = hasattr(native, collectives.DUMP_NCCL) and os.path.exists("/dev/nvidiactl")
    return has_groups and counts and (hasattr(native, collectives.DUMP) or has_nccl)


def _check_tls() -> bool:
    """The docstring of ``TCPStore`` names its arguments for TLS."""
    return bool(sys.platform != "linux" or _version() < "2.16" or store_tls.torch_has_tls())


def _check_tcp_store() -> bool:
    """The socket of a client is listed in /dev/fd, and a store answers the question whether it uses TLS."""
    listener = socket.create_server(("127.0.0.1", 0))
    store = serve_tcp_store("127.0.0.1", listener, timeout=timedelta(seconds=30))
    peers = []
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError), borrow_socket(descriptor) as copy:
            peers.append(copy.getpeername()[1:2])
    with socket.create_connection(("127.0.0.1", store.port), timeout=30) as connection:
        connection.sendall(store_tls._COUNT_KEYS)
        answer = connection.recv(64)
    return (store.port,) in peers and (len(answer) == 8 or answer == store_tls._REFUSAL)


MONITOR = Assumption(
    _check_monitor,
    "how the agent watches its workers",
    "torch alone decides when to stop workers and what a restart costs, and a node that is done cannot restart",
    ("leave_notice", "notice_command"),
)
PROCESSES = Assumption(_check_processes, "the processes of the workers", "torch stops them, and may wait 30 s for that")
START = Assumption(_check_start, "when the agent starts its workers", "a signal meanwhile may leave a worker running")
RESTART_COUNT = Assumption(
    _check_restart_count,
    "how workers learn of restarts",
    "TORCHELASTIC_RESTART_COUNT may differ between nodes, and may be 0 after the loss of one",
)
ROLES = Assumption(_check_roles, "how agents exchange their roles", "a node that dies just then ends the others")
COUNTERS = Assumption(
    _check_counters,
    "the counters of collectives",
    "hangs are found only with stall_timeout. torch 2.6 has the counters only for NCCL, on a host with a GPU",
    ("hang_timeout",),
)

AT_START = (
    MONITOR,
    PROCESSES,
    START,
    RESTART_COUNT,
    ROLES,
    Assumption(
        _check_signals,
        "the agent's signal handler",
        "SIGTERM gives no notice, and costs the other nodes a restart",
        ("leave_notice", "fail_when_drained"),
    ),
    Assumption(
        _check_exit_barrier,
        "the agent's exit barrier",
        "a node that has finished may wait 300 s for a lost one",
        ("finish_timeout",),
    ),
    Assumption(
        _check_launcher,
        "the module of torchrun",
        "it exits with 1 instead of other exit codes, and with 0 if a worker is stuck",
        ("fail_when_drained",),
    ),
    Assumption(_check_result, "how the launcher ends", "it may exit with 0 if a worker is stuck"),
    Assumption(_check_made_up_id, "how the launcher generates a run id", "an empty --rdzv-id is not refused"),
    Assumption(_check_error_files, "where workers record their errors", "reports of failures lack the exception"),
    Assumption(_check_stderr_files, "where the stderr of workers goes", "an abort may never count against a host"),
    Assumption(_check_loader_signals, "the signal handlers of DataLoader", "SIGTERM to all processes prevents a save"),
    Assumption(_check_loader_classes, "how DataLoader makes a batch", "slow loading is not noticed"),
    Assumption(_check_tls, "the TLS of TCPStore", "the TCPStores of rounds have no TLS"),
)

ALL = (
    *AT_START,
    COUNTERS,
    Assumption(
        _check_tcp_store,  # opens a store, for which torch may wait for DNS
        "the connections of TCPStore",
        "a blocked call cannot be ended, and errors about TLS come late",
    ),
)
