"""Notes what torch tells about its NCCL backend while a worker stands still. The quick tests replay these notes."""

from __future__ import annotations

import json
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist


def keep_notes(path: Path) -> None:
    """From now on, write each state that lasts a second, once: a worker that keeps writing would count as working."""
    threading.Thread(target=_watch, args=(path,), daemon=True).start()


def _watch(path: Path) -> None:
    before = written = None
    while True:
        time.sleep(1)
        with suppress(RuntimeError):  # the group is being aborted
            state = _read()
            if state == before != written:
                path.write_text(json.dumps(state | {"active": _active_entries(state)}))
                written = state
            before = state


def _read() -> dict[str, Any]:
    groups = dist.distributed_c10d._world.pg_names.copy()
    backends = {name: group._get_backend(torch.device("cuda")) for group, name in groups.items()}
    backend, frame = backends["0"].name(), sys._current_frames()[threading.main_thread().ident]
    dump = _dump(backend, with_entries=False)
    return {
        "backend": backend,
        "begun": {name: each._get_sequence_number_for_group() for name, each in backends.items()},
        "recorder": dump and {key: dump[key] for key in ("pg_config", "pg_status") if key in dump},
        "module": frame.f_globals["__name__"],
    }


def _active_entries(state: dict[str, Any]) -> list[dict[str, Any]]:
    if state["backend"] == "nccl" or state["recorder"] is None:  # the older backend would ask the GPU
        return []
    entries = _dump(state["backend"], with_entries=True).get("entries", ())
    return [{key: entry[key] for key in ("process_group", "profiling_name", "retired")} for entry in entries][-8:]


def _dump(backend: str, *, with_entries: bool) -> Any:
    native = torch._C._distributed_c10d
    if backend == "nccl":
        return json.loads(native._dump_nccl_trace_json(with_entries, with_entries))
    with suppress(TypeError):
        return json.loads(native._dump_fr_trace_json(with_entries, with_entries, backend=backend))
    return None
