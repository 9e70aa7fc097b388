"""Reads torch's counters of collectives in a worker. They are private: see ``private_torch/assumptions.py``.

This module never imports torch, and makes no call that reaches a GPU. Such a call would hang with the card, and would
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

PYTHON_MODULE, NATIVE_MODULE = "torch.distributed.distributed_c10d", "torch._C._distributed_c10d"
DUMP, DUMP_NCCL = "_dump_fr_trace_json", "_dump_nccl_trace_json"
"""The functions that read the flight recorders. The second is for the older NCCL backend, which is called nccl."""

GRAPHS_MODULE = "torch.cuda.graphs"

BLOCKING_VARIABLES = ("TORCH_NCCL_BLOCKING_WAIT", "NCCL_BLOCKING_WAIT")
"""They switch NCCL's watchdog off. The first that is set counts."""

RECORDER_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
"""The size of the flight recorders. The first that is set counts; torch 2.6 knows only the second."""

UNCOUNTED = -1
"""Stands for the count of a backend that has no sequence numbers."""

_FAKE = "fake"
"""A backend that sends nothing. A device mesh may have it for unused dimensions."""

_LONGEST_NAME = 8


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
    world: Any = getattr(sys.modules.get(PYTHON_MODULE), "_world", None)
    found = {}
    for group, name in world.pg_names.copy().items() if world else ():
        for backend, begun in [_count(group, device) for device in group._device_types] or [("", UNCOUNTED)]:
            found[name, backend or world.pg_map.get(group, [_FAKE])[0]] = begun  # a group may end just now
    counters = [Counter(*key, begun) for key, begun in found.items()]
    return [counter for counter in counters if counter.backend != _FAKE] or counters


def _count(group: Any, device: Any) -> tuple[str, int]:
    with suppress(RuntimeError):
        backend = group._get_backend(device)
        return backend.name(), backend._get_sequence_number_for_group()
    return "", UNCOUNTED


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
    world: Any = getattr(sys.modules.get(PYTHON_MODULE), "_world", None)
    for group in world.pg_names.copy() if world else ():
        for device in group._device_types:
            with suppress(AttributeError, RuntimeError):  # gloo does not tell, nor does an older torch
                if group._get_backend(device).get_error().name != "SUCCESS":
                    return True
    return False


def read_statuses(counters: Iterable[Counter]) -> list[Status] | None:
    """Return what the flight recorders know of the groups in use; None if there are none, or if they are off."""
    backends = sorted({counter.backend for counter in counters})
    dumps = {backend: json.loads(dump(False, False)) for backend in backends if (dump := _recorder(backend))}
    if not any(dump.get("pg_config") or dump.get("pg_status") for dump in dumps.values()):
        return None
    return [
        Status(backend, int(status["last_enqueued_collective"]), int(status["last_completed_collective"]))
        for backend, dump in dumps.items()
        for status in (dump.get("pg_status") or {}).values()
    ]


def lacks_recorder(counters: Iterable[Counter]) -> bool:
    """Return whether nccl2 is in use, in a torch that has no recorder for it. It counts nothing while it connects."""
    return any(counter.backend == "nccl2" and _recorder(counter.backend) is None for counter in counters)


def find_pending(counters: list[Counter], statuses: Iterable[Status], *, exactly: bool) -> list[Counter]:
    """Return the counters that may have a collective which is not complete.

    Collectives may complete out of order, which a status shows as pending too. With ``exactly``, this goes through the
    recorder's entries where that is safe. That may take a tenth of a second.
    """
    unequal = [status for status in statuses if status.enqueued != status.completed]
    pending = []
    for backend in sorted({status.backend for status in unequal}):
        own = [counter for counter in counters if counter.backend == backend]
        if backend == "nccl":  # its entries would ask the GPU
            numbers = {status.enqueued for status in unequal if status.backend == backend}
            own = [counter for counter in own if counter.begun in numbers]
        elif exactly and (dump := _recorder(backend)):
            entries = json.loads(dump(True, True)).get("entries", ())
            groups = {entry["process_group"][0] for entry in entries if not entry["retired"]}
            own = [counter for counter in own if counter.group in groups]
        pending += own
    return pending


def find_connecting(counters: list[Counter], statuses: Iterable[Status]) -> list[Counter]:
    """Return the counters whose first collective a working recorder has not seen: NCCL connects in between."""
    used = [counter for counter in counters if counter.backend == "nccl" and counter.begun]
    if has_statuses_off(counters) or len(used) <= sum(status.backend == "nccl" for status in statuses):
        return []
    return [counter for counter in used if counter.begun == 1]


def has_open_transfer(counters: Iterable[Counter], statuses: Iterable[Status]) -> bool:
    """Return whether a ``send`` or ``recv`` of NCCL may not be complete. Its number is not that of a collective.

    Transfers often complete out of order, which looks the same.
    """
    numbers = {counter.begun for counter in counters if counter.backend == "nccl"}
    unequal = (status for status in statuses if status.backend == "nccl" and status.enqueued != status.completed)
    return any(status.enqueued not in numbers for status in unequal)


def waits_blocking(counters: Iterable[Counter]) -> bool:
    """Return whether NCCL is in use without its watchdog, which is what keeps the statuses."""
    value = _read_variable(BLOCKING_VARIABLES)
    return value.lower() in ("1", "y", "yes", "t", "true") and any(counter.backend == "nccl" for counter in counters)


def has_statuses_off(counters: Iterable[Counter]) -> bool:
    """Return whether a variable has switched off the flight recorder, or the watchdog that fills it."""
    return _read_variable(RECORDER_VARIABLES) == "0" or waits_blocking(counters)


def _read_variable(names: Iterable[str]) -> str:
    return next((os.environ[name] for name in names if name in os.environ), "")


class Calls:
    """Counts the calls of some methods of a class of torch, where torch's own counters do not show them."""

    def __init__(self, module: str, kind: str, *methods: str) -> None:
        self._module, self._kind, self._unwrapped = module, kind, [*methods]
        self.count = 0

    def begin(self) -> None:
        """Count from now on, if the class is imported."""
        kind = getattr(sys.modules.get(self._module), self._kind, None)
        while kind is not None and self._unwrapped:
            name = self._unwrapped.pop()
            setattr(kind, name, self._counting(getattr(kind, name)))

    def _counting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def _count_call(*args: Any, **kwargs: Any) -> Any:
            self.count += 1
            return method(*args, **kwargs)

        return _count_call


def _recorder(backend: str) -> Callable[[bool, bool], bytes] | None:
    native: Any = sys.modules[NATIVE_MODULE]
    dump = getattr(native, DUMP_NCCL if backend == "nccl" else DUMP, None)
    if backend in ("nccl", "gloo"):
        return dump
    # In torch 2.16 each other backend has a recorder too. In 2.14, the newer NCCL backend, nccl2, has none.
    return partial(dump, backend=backend) if dump and "backend" in (dump.__doc__ or "") else None
