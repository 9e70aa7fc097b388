"""What counts as a save, in real processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from functools import partial

import pytest
from rdzv_testing.suite import eventually

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.saves import WINDOW_SECONDS, Saves
from rdzv_launcher.proc.traffic import Bytes, Connections
from tests.launcher.kernel import Kernel
from tests.launcher.scripted import await_state


def saves(action: Callable[[], object], pids: list[int], connections: Connections | None = None) -> bool:
    """Whether the look after an action finds a save. Connections count from the second look on."""
    watch = Saves()
    for now in (0.0, 0.5):
        watch.look(pids, now, Connections())
    action()
    watch.look(pids, 1.0, connections or Connections())
    return watch.seen_saving_at == 1.0


@pytest.mark.parametrize(
    ("before", "then", "writes"),
    [
        ("pass", "file = open('model', 'wb')", True),
        ("file = open('model', 'wb', buffering=0)", "file.write(b'w')", True),
        ("pass", "with open('model', 'wb') as file: file.write(bytes(2**20))", True),
        ("file = open('model', 'ab', buffering=0)", "file.write(bytes(2**20))", True),
        ("file = open('idle', 'wb')", "pass", False),
        ("file = open('log', 'a', buffering=1); print(file=file)", "print('waiting', file=file)", False),
        ("file = open('log', 'ab', buffering=0)", "for _ in range(8): file.write(b'line'); os.fsync(file)", False),
        ("print(file=sys.stderr)", "print('waiting', file=sys.stderr)", False),
        ("file = open(sys.executable, 'rb', buffering=0)", "file.read(2**20)", False),
        ("pass", "import tempfile; file = tempfile.TemporaryFile()", False),
        ("pass", "sum(range(10**6))", False),
    ],
)
def test_checkpoint_writes_count_as_a_save_and_other_file_use_does_not(start_process, before, then, writes):
    process = start_process()
    process.do(f"import tempfile; tempfile.gettempdir(); {before}" if "tempfile" in then else before)
    assert saves(lambda: process.do(then), [process.pid]) == writes


@pytest.mark.parametrize(
    ("path", "is_file"),
    [
        ("/system/model", True),
        ("/processed/model", True),
        ("/devel/model", True),
        ("/dev/shm/model", True),
        ("/sys/power/state", False),
        ("/proc/7/oom_score_adj", False),
        ("/dev/nvidia0", False),
        ("/memfd:pool", False),
        ("pipe:[7]", False),
    ],
)
def test_open_file_counts_as_a_save_depending_on_its_path(start_process, monkeypatch, path, is_file):
    process = start_process()

    def open_it() -> None:
        number = process.get("os.open('model', os.O_WRONLY | os.O_CREAT)")
        monkeypatch.setattr(processes, "open_files", lambda _: {number: path})

    assert saves(open_it, [process.pid]) == is_file


def test_a_new_child_that_has_written_and_closed_its_file_saves(start_process):
    process = start_process()
    pids = [process.pid]
    write = "first=lambda: os.write(os.open('model', os.O_WRONLY | os.O_CREAT | os.O_APPEND), bytes(2**20))"
    assert saves(lambda: pids.append(process.fork(write)), pids)


def test_writes_before_the_first_scan_do_not_count_as_a_save(start_process):
    process, watch = start_process(), Saves()
    process.do("with open('model', 'wb') as file: file.write(bytes(2**20))")
    watch.look([process.pid], 0.0, Connections())
    assert watch.seen_saving_at < 0


@pytest.mark.parametrize(("seconds", "adds_up"), [(WINDOW_SECONDS / 10, True), (WINDOW_SECONDS, False)])
def test_small_writes_add_up_only_within_a_short_time(start_process, seconds, adds_up):
    process, watch = start_process(), Saves()
    process.do("file = os.open(os.devnull, os.O_WRONLY)")
    for number in range(5):
        watch.look([process.pid], number * seconds, Connections())
        process.do("os.write(file, bytes(100_000))")
    assert (watch.seen_saving_at > 0) == adds_up


class Carrying(Connections):
    """Each socket of this process has carried so much."""

    def __init__(self, pid: int, carried: Bytes) -> None:
        self._pid, self._carried = pid, carried

    def by_name(self) -> dict[str, Bytes]:
        return {name: self._carried for name in processes.open_files(self._pid).values() if name.startswith("socket:")}


@pytest.mark.parametrize(
    ("carried", "uploads"),
    [
        pytest.param(Bytes(10**6, 10**3), True, id="an upload"),
        pytest.param(Bytes(10**6, 10**6), False, id="a collective"),
        pytest.param(Bytes(10**3, 10**6), False, id="a download"),
        pytest.param(Bytes(10**4, 0), False, id="a heartbeat"),
    ],
)
def test_network_traffic_counts_as_a_save_only_if_it_is_an_upload(start_process, carried, uploads):
    process = start_process()
    connect = partial(process.do, "import _socket; one = _socket.socket()")
    assert saves(connect, [process.pid], Carrying(process.pid, carried)) == uploads


def calls_of(pid: int) -> set[bytes]:
    """The system calls in which the threads of a process are."""
    threads = processes.list_numbers(f"{pid}/task")
    return {processes.read(f"{pid}/task/{thread}/syscall").partition(b" ")[0] for thread in threads}


OPENS_MANY_FILES = "shards = [os.open(sys.executable, os.O_RDONLY) for _ in range(600)]"

LINGERS = """import _thread, socket, struct
def prepare():
    global near, far
    near, far = connect()
    near.setblocking(False)
    near.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 600))
    near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**20)
    near.send(bytes(2**24))
"""
"""A socket that lingers over unread data stands in for a file on NFS."""


@pytest.mark.parametrize("close", ["near.close()", "_thread.start_new_thread(near.close, ())"], ids=["main", "thread"])
def test_fork_blocked_in_close_counts_as_saving(start_process, close):
    worker = start_process()
    call = {"x86_64": b"3", "aarch64": b"57"}.get(os.uname().machine)
    if call is None or not processes.read(f"{worker.pid}/syscall"):
        pytest.skip("this system does not tell the calls of a thread")
    worker.do(f"{OPENS_MANY_FILES}; exec({LINGERS!r}); signal.signal(signal.SIGUSR1, lambda *_: {close})")
    saver = worker.fork("first=prepare")
    await_state(saver, "S")
    no_traffic = Carrying(saver, Bytes())

    def begin_to_close() -> None:
        os.kill(saver, signal.SIGUSR1)
        eventually("it is in close()", lambda: call in calls_of(saver))

    assert not saves(lambda: None, [worker.pid, saver], no_traffic)
    assert saves(begin_to_close, [worker.pid, saver], no_traffic)


@pytest.mark.parametrize("who", ["the worker", "its fork"])
@pytest.mark.parametrize(("path", "is_save"), [("model", True), (os.devnull, False)])
def test_newly_opened_file_is_detected_in_a_process_with_many_descriptors(start_process, who, path, is_save):
    worker, watch = start_process(), Saves()
    worker.do(f"{OPENS_MANY_FILES}; log = open('log', 'wb', buffering=0); log.write(bytes(1000))")
    worker.do(f"signal.signal(signal.SIGUSR1, lambda *_: os.open({path!r}, os.O_WRONLY | os.O_CREAT))")
    pid = worker.pid if who == "the worker" else worker.fork()
    watch.look([pid], 0.0, Connections())

    before = processes.count_descriptors(pid)
    os.kill(pid, signal.SIGUSR1)
    eventually("it has opened it", lambda: processes.count_descriptors(pid) > before)
    await_state(pid, "S")
    watch.look([pid], 1.0, Connections())
    assert (watch.seen_saving_at == 1.0) == is_save


def test_continued_writes_are_detected_in_a_fork_with_many_descriptors(start_process):
    worker, watch = start_process(), Saves()
    worker.do(f"{OPENS_MANY_FILES}; signal.signal(signal.SIGUSR1, lambda *_: os.write(model, b'w'))")
    saver = worker.fork("first=lambda: globals().update(model=os.open('model', os.O_WRONLY | os.O_CREAT))")
    await_state(saver, "S")
    watch.look([worker.pid, saver], 0.0, Connections())

    for now in (1.0, 2.0):
        before = processes.read_io(saver, b"wchar")
        os.kill(saver, signal.SIGUSR1)
        eventually("it has written", lambda before=before: processes.read_io(saver, b"wchar") > before)
        await_state(saver, "S")
        watch.look([worker.pid, saver], now, Connections())
    assert watch.seen_saving_at == 2.0


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="has the numbers of its system calls")
@pytest.mark.parametrize(
    ("call", "is_save"),
    [
        pytest.param("74 {file:#x} 0x0", True, id="fsync"),
        pytest.param("82 0x7f00 0x7f80", True, id="rename"),
        pytest.param("1 {file:#x} 0x7f00", True, id="write to a file"),
        pytest.param("1 0x1 0x7f00", False, id="write to a full pipe"),
        pytest.param("40 {file:#x} 0x0 0x0", True, id="sendfile to a file"),
        pytest.param("40 0x1 {file:#x} 0x0", False, id="sendfile to a full pipe"),
        pytest.param("326 0x0 0x0 {file:#x}", True, id="copy_file_range"),
        pytest.param("257 0xffffff9c 0x7f00 0x80241", True, id="open and truncate"),
        pytest.param("257 0xffffff9c 0x7f00 0x80000", False, id="open for reading"),
        pytest.param("202 0x7f00 0x80", False, id="a lock"),
        pytest.param("running", False, id="no call"),
        pytest.param("", False, id="unknown"),
    ],
)
def test_blocking_file_system_calls_count_as_a_save(start_process, monkeypatch, call, is_save):
    process = start_process()
    text = call.format(file=process.get("os.open('model', os.O_WRONLY | os.O_CREAT)")).encode()
    Kernel(monkeypatch).files["syscall"] = text
    assert saves(lambda: None, [process.pid]) == is_save


@pytest.mark.parametrize("has_file", [True, False])
def test_a_process_that_is_stuck_in_the_kernel_saves_if_it_has_a_file_open(start_process, monkeypatch, has_file):
    process = start_process()
    process.do("file = open('model', 'wb')" if has_file else "pass")
    monkeypatch.setattr(processes, "odd_state", lambda _: processes.IN_KERNEL)
    assert saves(lambda: None, [process.pid]) == has_file
