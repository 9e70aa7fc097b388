"""Reads torch's counters of collectives in a worker. They are private: see ``private_torch/assumptions.py``.

Each process group counts the collectives that it has begun. A *status* comes from torch's flight recorder, and has the
numbers of the last collective that was enqueued and of the last that has completed. A *transfer* is a ``send`` or a
``recv``. torch has two backends for NCCL: the older one is called ``nccl``, and the newer one ``nccl2``.

This module never imports torch, and makes no call that reaches a GPU. Such a call would hang with the GPU, and would
spoil the capture of a CUDA graph.
"""

from __future__ import annotations

import json
import os
import sys
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, NamedTuple

PYTHON_MODULE = "torch.distributed.distributed_c10d"
NATIVE_MODULE = "torch._C._distributed_c10d"
GRAPHS_MODULE = "torch.cuda.graphs"

DUMP = "_dump_fr_trace_json"
"""The function that reads a flight recorder. Its arguments say: with the entries? Only with the active ones?"""

DUMP_NCCL = "_dump_nccl_trace_json"
"""The same for the older NCCL backend."""

BLOCKING_VARIABLES = ("TORCH_NCCL_BLOCKING_WAIT", "NCCL_BLOCKING_WAIT")
"""They switch NCCL's watchdog off. The first that is set counts."""

RECORDER_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
"""The size of the flight recorders. The first that is set counts."""

UNCOUNTED = -1
"""Stands for the count of a backend that has no sequence numbers."""

_FAKE = "fake"
"""A backend that sends nothing. A device mesh may have it for unused dimensions."""

_UNKNOWN_BACKEND = ""

_LONGEST_NAME = 8
"""A longer name of a group is replaced by its checksum, which has at most so many characters."""


class Counter(NamedTuple):
    """The collectives of one backend in one process group."""

    group: str
    backend: str
    begun: int

    @property
    def name(self) -> str:
        """Short, and the same in all ranks of the group."""
        group = self.group if len(self.group) <= _LONGEST_NAME else f"{zlib.crc32(self.group.encode()):x}"
        return group + self.backend[:1]


class Status(NamedTuple):
    """The numbers of the last collectives of one group in a flight recorder. They differ between versions of torch."""

    backend: str
    enqueued: int
    completed: int


def read_counters() -> list[Counter]:
    """Return the counters of this process; none until it has joined a process group. This takes microseconds."""
    world = _find_world()
    if not world:
        return []

    begun_by_key = {}  # by group and backend, because several devices of a group may share one backend
    for group, group_name in world.pg_names.copy().items():  # the main thread may create or destroy a group meanwhile
        counts = [_read_count(group, device) for device in group._device_types]
        if not counts:  # the group names no device, so there is no backend to ask
            counts = [(_UNKNOWN_BACKEND, UNCOUNTED)]
        for backend, begun in counts:
            if backend == _UNKNOWN_BACKEND:
                backend = _look_up_backend(world, group)
            begun_by_key[group_name, backend] = begun

    # Leave out the fake backends, unless there is no other: an empty list would say that the process has no group.
    counters = [Counter(group_name, backend, begun) for (group_name, backend), begun in begun_by_key.items()]
    real_counters = [counter for counter in counters if counter.backend != _FAKE]
    return real_counters if real_counters else counters


def _look_up_backend(world: Any, group: Any) -> str:
    """Return the name of a group's backend from torch's registry. A group that has just ended counts as fake."""
    backend: str = world.pg_map.get(group, [_FAKE])[0]  # an entry begins with the name
    return backend


def _find_world() -> Any:
    """Return torch's registry of process groups; None until the program has imported it."""
    return getattr(sys.modules.get(PYTHON_MODULE), "_world", None)


def _read_count(group: Any, device: Any) -> tuple[str, int]:
    """Return the name of the group's backend for a device, and its count; no name if it has no sequence numbers."""
    with suppress(RuntimeError):
        backend = group._get_backend(device)
        return backend.name(), backend._get_sequence_number_for_group()
    return _UNKNOWN_BACKEND, UNCOUNTED


def read_raised_timeout() -> float:
    """Return the seconds of the first process group's timeout; 0 unless it is known to be above torch's default."""
    with suppress(AttributeError, LookupError, RuntimeError, StopIteration):
        module: Any = sys.modules[PYTHON_MODULE]
        group = next(iter(module._world.pg_names))
        timeout = group._get_backend(group._device_types[0]).options._timeout
        return float(timeout.total_seconds()) if timeout > module.default_pg_timeout else 0.0
    return 0.0


def has_given_up() -> bool:
    """Return whether the watchdog of a backend has found a timeout or an error."""
    world = _find_world()
    if not world:
        return False

    for group in world.pg_names.copy():  # another thread may create or destroy a group meanwhile
        for device in group._device_types:
            with suppress(AttributeError, RuntimeError):  # get_error() fails for gloo
                error = group._get_backend(device).get_error()
                if error.name != "SUCCESS":
                    return True
    return False


def read_statuses(counters: Iterable[Counter]) -> list[Status] | None:
    """Return what the flight recorders know of the groups in use; None if there are none, or if they are off."""
    dumps = {}
    for backend in sorted({counter.backend for counter in counters}):
        if dump_recorder := _find_recorder(backend):
            with_entries = only_active = False
            dumps[backend] = json.loads(dump_recorder(with_entries, only_active))

    # A recorder that is switched off still answers, but knows no group.
    is_recording = any(_knows_a_group(dump) for dump in dumps.values())
    if not is_recording:
        return None

    statuses = []
    for backend, dump in dumps.items():
        status_by_group = dump.get("pg_status") or {}
        for status in status_by_group.values():
            enqueued = int(status["last_enqueued_collective"])
            completed = int(status["last_completed_collective"])
            statuses.append(Status(backend, enqueued, completed))
    return statuses


def _knows_a_group(dump: dict[str, Any]) -> bool:
    return bool(dump.get("pg_config") or dump.get("pg_status"))


def find_pending(counters: list[Counter], statuses: Iterable[Status], *, exactly: bool) -> list[Counter]:
    """Return the counters of the process groups that may have an unfinished collective.

    ``statuses`` come from torch's flight recorder. Collectives that complete out of order also make them look
    unfinished. ``exactly`` rules that out, except for the older NCCL backend, by reading the recorder's entries. That
    may take a tenth of a second.
    """
    incomplete = [status for status in statuses if status.enqueued != status.completed]
    pending = []
    for backend in sorted({status.backend for status in incomplete}):
        # A status does not name its group, so begin with all groups of its backend.
        candidates = [counter for counter in counters if counter.backend == backend]
        if backend == "nccl":
            # Reading the entries of this recorder would query the GPU. Instead, keep the groups whose count is the
            # number of an incomplete collective.
            numbers = {status.enqueued for status in incomplete if status.backend == backend}
            candidates = [counter for counter in candidates if counter.begun in numbers]
        elif exactly and (dump_recorder := _find_recorder(backend)):
            with_entries = only_active = True
            dump = json.loads(dump_recorder(with_entries, only_active))
            entries = dump.get("entries", ())
            unfinished = [entry for entry in entries if not entry["retired"]]
            groups = {entry["process_group"][0] for entry in unfinished}  # that field begins with the group's name
            candidates = [counter for counter in candidates if counter.group in groups]
        pending += candidates
    return pending


def find_connecting(counters: list[Counter], statuses: Iterable[Status]) -> list[Counter]:
    """Return the counters of the NCCL groups that may still be connecting for their first collective.

    torch counts that collective at once, but its flight recorder has a status for the group only after NCCL has
    connected.
    """
    if has_statuses_off(counters):
        return []  # a missing status then proves nothing

    used = [counter for counter in counters if counter.backend == "nccl" and counter.begun]
    recorded = [status for status in statuses if status.backend == "nccl"]
    if len(recorded) >= len(used):
        return []  # each group in use has its status
    return [counter for counter in used if counter.begun == 1]


def has_open_transfer(counters: Iterable[Counter], statuses: Iterable[Status]) -> bool:
    """Return whether a ``send`` or ``recv`` of NCCL may not be complete. Its number is not that of a collective.

    Transfers often complete out of order, which looks the same.
    """
    numbers = {counter.begun for counter in counters if counter.backend == "nccl"}
    incomplete = (status for status in statuses if status.backend == "nccl" and status.enqueued != status.completed)
    return any(status.enqueued not in numbers for status in incomplete)


def waits_blocking(counters: Iterable[Counter]) -> bool:
    """Return whether NCCL is in use without its watchdog, which is what keeps the statuses."""
    is_set = _read_variable(BLOCKING_VARIABLES).lower() in ("1", "y", "yes", "t", "true")
    return is_set and any(counter.backend == "nccl" for counter in counters)


def has_statuses_off(counters: Iterable[Counter]) -> bool:
    """Return whether a variable has switched off the flight recorder, or the watchdog that fills it."""
    return _read_variable(RECORDER_VARIABLES) == "0" or waits_blocking(counters)


def _read_variable(names: Iterable[str]) -> str:
    """Return the value of the first of these environment variables that is set; empty if none is."""
    for name in names:
        if name in os.environ:
            return os.environ[name]
    return ""


class Calls:
    """Counts the calls of some methods of a class of torch, where torch's own counters do not show them."""

    def __init__(self, module: str, class_name: str, *methods: str) -> None:
        self._module = module
        self._class_name = class_name
        self._unwrapped = list(methods)
        self.count = 0

    def begin(self) -> None:
        """Wrap the methods to count their calls, if the class is imported. No method is wrapped twice."""
        torch_class = getattr(sys.modules.get(self._module), self._class_name, None)
        if torch_class is None:
            return
        while self._unwrapped:
            name = self._unwrapped.pop()
            if hasattr(torch_class, name):  # if another torch lacks it, the launcher has warned
                setattr(torch_class, name, self._counting(getattr(torch_class, name)))

    def _counting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def _count_call(*args: Any, **kwargs: Any) -> Any:
            self.count += 1
            return method(*args, **kwargs)

        return _count_call


def _find_recorder(backend: str) -> Callable[[bool, bool], bytes] | None:
    """Return the function that dumps the flight recorder of a backend; None if this torch has none for it."""
    native: Any = sys.modules[NATIVE_MODULE]
    dump = getattr(native, DUMP_NCCL if backend == "nccl" else DUMP, None)
    if dump is None or backend in ("nccl", "gloo"):
        return dump
    return partial(dump, backend=backend)  # each other backend has a recorder too
