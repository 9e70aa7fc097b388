"""What the frames of a real thread say about its wait. The bytecode differs in each Python; no torch is needed."""

from __future__ import annotations

import cProfile
import os
import queue
import sys
import threading
import time
from concurrent.futures import Future
from textwrap import indent
from traceback import walk_stack
from types import SimpleNamespace

import pytest

from rdzv_launcher.worker.frames import find_awaited, may_wait_for_gpu
from rdzv_launcher.worker.samples import Awaited

DEADLINE = 60


class Program:
    """Runs source text in a thread. Each native call that waits reads a pipe, so the test decides when it ends."""

    def __init__(self, source: str, module: str = "train") -> None:
        self._read, self._write = os.pipe()
        self._file = open(self._read, "rb", buffering=0)  # noqa: SIM115
        native = self._file.read
        self.items: queue.Queue[int] = queue.Queue()
        self.future: Future[None] = Future()
        calls = SimpleNamespace(sleep=native, wait=native, get=native, barrier=native, item=native)
        self.names = {
            **dict.fromkeys(("time", "os", "work", "store", "group", "loss"), calls),
            "__name__": module,
            "program": self,
            "wait": 1,
        }
        exec(f"def main():\n{indent(source, ' ')}", self.names)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._call: object = None

    def __enter__(self) -> Program:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._write)
        self.items.put(0)
        self.future.set_result(None)
        self._thread.join(DEADLINE)
        self._file.close()

    def _run(self) -> None:
        sys.setprofile(self._note_call)
        self.names["main"]()

    def _note_call(self, frame, event: str, function) -> None:
        """Remember the frame that is in a native call which waits."""
        if event == "c_call":
            is_lock = function.__name__ == "acquire" and frame.f_code.co_name == "wait" and "waiter" in frame.f_locals
            is_lock = is_lock and frame.f_locals["waiter"].locked()
            self._call = frame if is_lock or function.__name__ == "read" else None
        elif event == "c_return":
            self._call = None

    def frames(self):
        """Wait until the thread waits."""
        deadline = time.monotonic() + DEADLINE
        while time.monotonic() < deadline:
            innermost = sys._current_frames().get(self._thread.ident)
            if innermost is not None and innermost is self._call:
                return [frame for frame, _ in walk_stack(innermost)]
            time.sleep(0.001)
        pytest.fail("the thread does not wait")


@pytest.mark.parametrize(
    ("source", "module", "awaited"),
    [
        ("time.sleep(1)", "train", Awaited.UNKNOWN),
        ("time.sleep(wait)", "train", Awaited.UNKNOWN),
        ("loss.item(1)", "train", Awaited.UNKNOWN),
        ("store.get(1)", "train", Awaited.UNKNOWN),
        ("program.items.get()", "train", Awaited.UNKNOWN),
        ("work.wait(1)", "train", Awaited.PEERS),
        ("work.wait(\n1,\n)", "train", Awaited.PEERS),
        ("group.barrier(1)", "train", Awaited.PEERS),
        ("loss.item(1)", "torch.distributed.distributed_c10d", Awaited.PEERS),
        ("time.sleep(1)", "torch.distributed.rendezvous", Awaited.PEERS),
        ("work.wait(1)", "torch.distributed.pipelining.schedules", Awaited.PEERS),
        ("loss.item(1)", "torch.distributed.checkpoint.filesystem", Awaited.UNKNOWN),
        ("program.items.get()", "torch.utils.data.dataloader", Awaited.LOADER),
        ("program.items.get()", "torchdata.stateful_dataloader", Awaited.LOADER),
        ("program.items.get()", "torchdataset", Awaited.UNKNOWN),
        ("program.future.result()", "train", Awaited.TASK),
        ("os.wait(1)", "train", Awaited.UNKNOWN),
    ],
)
def test_find_awaited_classifies_a_wait_from_the_stack_frames(source: str, module: str, awaited: Awaited):
    with Program(source, module) as program:
        assert find_awaited(program.frames()) is awaited


@pytest.mark.parametrize(
    ("source", "may_wait"), [("loss.item(1)", True), ("time.sleep(1)", False), ("program.items.get()", False)]
)
def test_only_a_native_call_may_wait_for_the_gpu(source: str, may_wait: bool):
    with Program(source) as program:
        assert may_wait_for_gpu(program.frames()) == may_wait


MANY_NAMES = "if not wait:\n" + "".join(f" name_{number}.barrier()\n" for number in range(2000))
"""Python needs more than one byte for the index of a later name."""


@pytest.mark.parametrize(("line", "awaited"), [("work.wait(1)", Awaited.PEERS), ("loss.item(1)", Awaited.UNKNOWN)])
def test_in_a_long_function_only_the_present_line_is_decoded(line: str, awaited: Awaited):
    with Program(MANY_NAMES + line) as program:
        frames = program.frames()
        assert find_awaited(frames) is awaited

        profile = cProfile.Profile()
        profile.runcall(find_awaited, frames)
        assert sum(entry.callcount for entry in profile.getstats()) < 100
