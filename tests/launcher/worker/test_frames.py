"""What the frames of a real thread say about its wait. The bytecode differs in each Python; no torch is needed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import selectors
import sys
import threading
import time
from concurrent.futures import Future
from textwrap import indent
from traceback import walk_stack
from types import SimpleNamespace

import pytest

from rdzv_launcher.worker.frames import find_awaited, find_poll, may_wait_for_gpu
from rdzv_launcher.worker.main_thread import MainThreadProbe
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
        self.selector = selectors.DefaultSelector()
        self.selector.register(self._read, selectors.EVENT_READ)
        calls = SimpleNamespace(sleep=native, wait=native, get=native, barrier=native, item=native)
        self.names = {
            **dict.fromkeys(("time", "os", "work", "store", "group", "loss"), calls),
            "__name__": module,
            "program": self,
            "goes_on": True,
            "wait": 1,
            "suppress": contextlib.suppress,
            "asyncio": asyncio,
            "Empty": queue.Empty,
        }
        exec(f"def main():\n{indent(source, ' ')}", self.names)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._call: object = None

    def __enter__(self) -> Program:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.names["goes_on"] = False
        os.close(self._write)
        self.items.put(0)
        self.future.set_result(None)
        self._thread.join(DEADLINE)
        self.selector.close()
        self._file.close()

    def _run(self) -> None:
        sys.setprofile(self._note_call)
        if result := self.names["main"]():
            list(result)

    def _note_call(self, frame, event: str, function) -> None:
        """Remember the frame that is in a native call which waits."""
        if event == "c_call":
            is_lock = function.__name__ == "acquire" and frame.f_code.co_name == "wait" and "waiter" in frame.f_locals
            is_lock = is_lock and frame.f_locals["waiter"].locked()
            self._call = frame if is_lock or function.__name__ in ("read", "poll") else None
        elif event == "c_return":
            self._call = None

    def frames(self, *, inside: str = ""):
        """Wait until the thread waits, directly in the function ``inside`` if that is given."""
        deadline = time.monotonic() + DEADLINE
        while time.monotonic() < deadline:
            innermost = sys._current_frames().get(self._thread.ident)
            if innermost is not None and innermost is self._call and inside in ("", innermost.f_code.co_name):
                return [frame for frame, _ in walk_stack(innermost)]
            time.sleep(0.001)
        pytest.fail("the thread does not wait")

    def wake(self) -> None:
        os.write(self._write, b"x")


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
def test_whom_a_thread_waits_for(source: str, module: str, awaited: Awaited):
    with Program(source, module) as program:
        assert find_awaited(program.frames()) is awaited


@pytest.mark.parametrize(
    ("source", "may_wait"), [("loss.item(1)", True), ("time.sleep(1)", False), ("program.items.get()", False)]
)
def test_only_a_native_call_may_wait_for_the_gpu(source: str, may_wait: bool):
    with Program(source) as program:
        assert may_wait_for_gpu(program.frames()) == may_wait


TRY = "try: int('1')\nexcept ValueError: pass\n"
LONG = "len([wait, wait, wait])\n" * 100
POLLS = {
    "sleep": "while goes_on:\n time.sleep(1)",
    "sleep, and the test inside": "while True:\n if not goes_on: break\n time.sleep(1)",
    "sleep after an error": "while goes_on:\n try: return int('x')\n except ValueError:\n  time.sleep(1)",
    "sleep in a with block": "while goes_on:\n with suppress(OSError):\n  time.sleep(1)",
    "sleep in a long loop": f"while goes_on:\n{indent(LONG, ' ')} time.sleep(1)",
    "sleep after a for loop": "while goes_on:\n for _ in 'ab': pass\n time.sleep(1)",
    "while in for": "for _ in 'ab':\n while goes_on:\n  time.sleep(1)",
    "generator before its first item": "while goes_on:\n time.sleep(1)\nyield",
    "queue": "while goes_on:\n program.items.get(timeout=99)",
    "queue until it has an item": "while True:\n try: return program.items.get(timeout=99)\n except Empty: pass",
    "queue in a generator": "while goes_on:\n try: yield program.items.get(timeout=99)\n except Empty: pass",
    "queue through a helper": "def fetch(): program.items.get(timeout=99)\nwhile goes_on:\n fetch()",
    "pipe": "while goes_on:\n program.selector.select(99)",
}
OTHERS = {
    "one sleep": "time.sleep(1)",
    "one sleep after try": f"{TRY}time.sleep(1)\n{LONG}",
    "sleep after a while loop": "while not goes_on: pass\ntime.sleep(1)",
    "for": "for _ in 'ab':\n time.sleep(1)",
    "long for": f"for _ in 'ab':\n{indent(LONG, ' ')} time.sleep(1)",
    "for with try": f"for _ in 'ab':\n{indent(TRY, ' ')} time.sleep(1)\n len('a')",
    "for with with": "for _ in 'ab':\n with suppress(OSError): pass\n time.sleep(1)\n len('a')",
    "for in while": "while goes_on:\n for _ in 'ab':\n  time.sleep(1)",
    "for through a helper": "def fetch():\n for _ in 'a': program.items.get()\nwhile goes_on:\n fetch()",
    "slow generator": "while goes_on:\n time.sleep(1)\n yield",
    "generator that may have an item": "while goes_on:\n for item in (): yield item\n time.sleep(1)",
    "native call": "while goes_on:\n loss.item(1)",
    "asyncio": "async def ask(): await asyncio.wrap_future(program.future)\nwhile goes_on:\n asyncio.run(ask())",
}


@pytest.mark.parametrize("name", POLLS | OTHERS)
def test_a_poll_is_a_wait_in_a_while_loop(name: str):
    with Program((POLLS | OTHERS)[name]) as program:
        assert (find_poll(program.frames()) is not None) == (name in POLLS)


THEN = "\ndef then(): loss.item(1)\nthen()"


def test_a_poll_that_still_waits_has_not_ended():
    with Program(POLLS["queue"]) as program:
        assert not find_poll(program.frames()).has_ended_well(program.frames())


def test_an_item_ends_a_poll_although_its_loop_goes_on():
    with Program("while goes_on:\n program.items.get(timeout=99)" + indent(THEN, " ")) as program:
        poll = find_poll(program.frames())
        program.items.put(1)
        assert poll.has_ended_well(program.frames(inside="then"))


def test_so_does_data_in_a_pipe():
    with Program("while goes_on:\n program.selector.select(99); loss.item(1)" + indent(THEN, " ")) as program:
        poll = find_poll(program.frames())
        program.wake()
        assert poll.has_ended_well(program.frames(inside="then"))


def test_a_timer_does_not_end_a_poll():
    with Program("while goes_on:\n time.sleep(1)" + indent(THEN, " ")) as program:
        poll = find_poll(program.frames())
        program.wake()
        assert not poll.has_ended_well(program.frames(inside="then"))


@pytest.mark.parametrize(("caller", "has_ended"), [("while goes_on", False), ("for _ in 'a'", True), ("if wait", True)])
def test_a_poll_that_returns_has_ended_unless_its_caller_retries(caller: str, has_ended: bool):
    """So does the Hub's lock: it gives up every 10 s, and tries again."""
    lock = "def acquire():\n while True:\n  if time.sleep(1) is not None: break\n"
    with Program(f"{lock}{caller}:\n acquire(){indent(THEN, ' ')}") as program:
        poll = find_poll(program.frames())
        program.wake()
        assert poll.has_ended_well(program.frames(inside="then")) == has_ended


def test_five_minutes_of_a_poll_with_a_few_misses_are_no_work(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(MainThreadProbe, "_is_busy", lambda *_: False)
    monkeypatch.setattr("rdzv_launcher.worker.main_thread._Answers.listen", lambda _: None)
    probe, moves = MainThreadProbe(), []
    with Program("def check(): loss.item(1)\nwhile goes_on:\n time.sleep(1)\n check()") as program:
        for look in range(600):
            is_miss = look % 40 in (10, 11, 30)
            if look % 40 in (10, 12, 30, 31):
                program.wake()
            frames = program.frames(inside="check" if is_miss else "main")
            moves.append(probe.has_moved(frames, look / 2))
    assert probe.polls
    assert not any(moves[1:])
