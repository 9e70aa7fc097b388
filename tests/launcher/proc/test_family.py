"""Which real processes belong to a worker."""

from __future__ import annotations

import os
import signal

import pytest

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.family import Family
from tests.launcher.scripted import SHELL, await_end, await_state, end
from tests.shortages import unreadable_proc

pytestmark = pytest.mark.usefixtures("orphans")


@pytest.fixture(params=["the kernel's lists", "no lists", "lists with threads"])
def either_kernel(request, monkeypatch):
    if request.param == "no lists":
        monkeypatch.setattr(processes, "kernel_lists_children", lambda: False)
        monkeypatch.delattr(processes, "_listed_children")
    elif request.param == "lists with threads":
        read = processes.read

        def read_as_gvisor(path: str) -> bytes:
            if not path.endswith("/children"):
                return read(path)
            children = map(int, read(path).split())
            return b" ".join(b"%d" % one for child in children for one in processes.list_numbers(f"{child}/task"))

        monkeypatch.setattr(processes, "read", read_as_gvisor)


def found(first: int) -> Family:
    family = Family(first)
    family.look()
    return family


@pytest.mark.usefixtures("either_kernel")
def test_family_contains_all_descendants_and_no_unrelated_process(start_process):
    worker, _stranger = start_process(*SHELL), start_process()
    child, daemon = worker.fork(), worker.fork("first=os.setsid")
    family = found(worker.process.pid)
    assert set(family.living_pids) == {worker.process.pid, worker.pid, child, daemon}
    assert set(family.living_pids) - set(family.attached_pids) == {daemon}
    assert list(family.ancestors(child)) == [worker.pid, worker.process.pid]
    assert family.topmost_python_pids() == [worker.pid]


def test_a_child_of_another_thread_is_found(start_process):
    worker = start_process()
    worker.do("import _thread, _queue; pids = _queue.SimpleQueue()")
    worker.do("_thread.start_new_thread(lambda: (pids.put(fork()), wait()), ())")
    assert worker.own(worker.get("pids.get()")) in found(worker.pid).living_pids


@pytest.mark.usefixtures("either_kernel")
def test_orphan_is_found_although_no_earlier_scan_saw_it(start_process):
    worker, other = start_process(), start_process()
    family, child, _ = Family(worker.pid), worker.fork(), other.fork()
    for parent in (worker, other):
        parent.process.kill()
        parent.process.wait()
    family.look()
    assert family.attached_pids == [child]


def test_worker_in_the_launchers_session_does_not_claim_sibling_processes(start_process):
    worker, _sibling = start_process(new_session=False), start_process(new_session=False)
    child = worker.fork()
    assert set(found(worker.pid).attached_pids) == {worker.pid, child}


def test_scan_reads_no_proc_files_of_unrelated_processes(start_process, monkeypatch):
    if not processes.kernel_lists_children():
        pytest.skip("this kernel has no lists of children")
    worker, read, paths = start_process(), processes.read, []
    start_process().fork()
    monkeypatch.setattr(processes, "count_threads", lambda pid: 1)  # earlier tests may have left many in this process
    monkeypatch.setattr(processes, "read", lambda path: paths.append(path) or read(path))
    found(worker.pid)
    assert {int(path.partition("/")[0]) for path in paths} == {os.getpid(), worker.pid}


def test_process_with_a_reused_pid_is_neither_killed_nor_a_member(start_process):
    stranger = start_process()
    family = Family(stranger.pid)
    family.members[stranger.pid] = family.members[stranger.pid]._replace(start_ticks=1)
    family.kill()
    assert family.adopted_pid(stranger.pid) is None
    family.look()
    assert family.members == {}
    stranger.process.terminate()
    assert stranger.process.wait() == -signal.SIGTERM


@pytest.mark.parametrize("wrapper", ["timeout 600", "setsid"])
def test_a_kill_reaches_a_program_in_a_group_of_its_own(start_process, wrapper):
    worker = start_process("sh", "-c", f'{wrapper} "$@"; true', "sh")
    found(worker.process.pid).kill()
    await_end(worker.process.pid, worker.pid)


def test_a_program_in_a_session_of_its_own_is_attached_once_it_is_included(start_process):
    worker = start_process(*SHELL, "setsid")
    family, loader = found(worker.process.pid), worker.fork()
    assert family.attached_pids == [worker.process.pid]
    family.include(worker.pid)
    family.include(os.getppid())  # no descendant of the launcher
    family.look()
    assert set(family.attached_pids) == {worker.process.pid, worker.pid, loader}


def test_the_adopted_pid_is_the_child_of_the_launcher_above_the_program(start_process):
    worker = start_process(*SHELL)
    program = worker.fork()
    family = found(worker.process.pid)
    assert family.adopted_pid(program) == worker.process.pid
    end(worker.process.pid)
    assert family.adopted_pid(program) == worker.pid
    end(worker.pid)
    assert family.adopted_pid(program) == program


def test_a_zombie_is_a_member_that_does_not_live(start_process):
    worker = start_process()
    end(child := worker.fork())
    family = found(worker.pid)
    assert (set(family.members), family.living_pids) == ({worker.pid, child}, [worker.pid])


def test_a_process_lives_while_one_of_its_threads_does(start_process):
    worker = start_process()
    worker.tell("import _thread, ctypes; _thread.start_new_thread(wait, ()); ctypes.CDLL(None).pthread_exit(0)")
    await_state(worker.pid, "Z")
    assert found(worker.pid).living_pids == [worker.pid]


def test_any_name_of_a_process_can_be_read(start_process):
    worker = start_process()
    worker.do(r"with open('/proc/self/comm', 'wb') as file: file.write(b'a) Z (\xff')")
    assert processes.stat(worker.pid)[:3] == ("a) Z (\ufffd", "S", os.getpid())


@pytest.mark.usefixtures("either_kernel")
def test_threads_are_not_listed_as_processes(start_process):
    worker = start_process(*SHELL)
    worker.do("import _thread; _thread.start_new_thread(wait, ())")
    assert set(found(worker.process.pid).members) == {worker.process.pid, worker.pid}


@pytest.mark.parametrize(("threads", "reads_each_thread"), [(10, True), (100, False)])
def test_find_children_scans_all_processes_if_they_are_fewer_than_the_threads(
    start_process, monkeypatch, threads, reads_each_thread
):
    worker, paths = start_process(), []
    child = worker.fork()
    worker.do(f"import _thread, time; [_thread.start_new_thread(time.sleep, (600,)) for _ in range({threads})]")
    read, list_numbers = processes.read, processes.list_numbers
    monkeypatch.setattr(processes, "read", lambda path: paths.append(path) or read(path))
    monkeypatch.setattr(processes, "list_numbers", lambda path: list_numbers(path) if path else [worker.pid, child])

    assert processes.find_children()(worker.pid) == [child]
    assert (len(paths) > threads) == (reads_each_thread and processes.kernel_lists_children())


def test_processes_that_cannot_be_read_for_a_moment_stay_in_their_family(start_process):
    worker = start_process()
    child = worker.fork()
    family = found(worker.pid)

    with unreadable_proc():
        family.look()
        assert set(family.attached_pids) == {worker.pid, child}
        assert processes.is_alive(child)
        assert processes.is_unreadable(child)

    family.look()
    assert set(family.attached_pids) == {worker.pid, child}
    assert not processes.is_unreadable(child)


def test_process_that_ends_while_nothing_can_be_read_leaves_its_family(start_process):
    worker = start_process()
    family = found(worker.pid)
    worker.process.kill()
    worker.process.wait()

    with unreadable_proc():
        family.look()
        assert not family.living_pids
        assert not processes.is_alive(worker.pid)
        assert not processes.is_unreadable(worker.pid)


def test_worker_that_cannot_be_read_at_its_start_is_found_later(start_process):
    worker = start_process()
    child = worker.fork()
    with unreadable_proc():
        family = found(worker.pid)

    family.look()
    assert set(family.attached_pids) == {worker.pid, child}
    assert family.has_session


def test_late_first_process_is_left_out_unless_it_is_a_child_of_the_launcher(start_process):
    stranger = start_process().fork()
    with unreadable_proc():
        family = Family(stranger)

    family.look()
    assert not family.members


def test_unreadable_process_gets_a_signal_only_if_it_is_our_child(start_process):
    worker = start_process()
    grandchild = worker.fork()
    family = Family(worker.pid)
    family.look()

    with unreadable_proc():
        family.send([grandchild], signal.SIGKILL)  # another process may have got its id
        family.send([worker.pid], signal.SIGSTOP)

    await_state(worker.pid, "T")
    assert processes.is_alive(grandchild)
