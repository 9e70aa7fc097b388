"""Which children a launcher reaps."""

from __future__ import annotations

import os
from contextlib import closing

import pytest

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.family import Family
from rdzv_launcher.proc.orphans import UNCLAIMED_SECONDS, Orphans
from tests.launcher.scripted import await_end, end
from tests.process_state import is_subreaper


@pytest.mark.usefixtures("start_process")
def test_close_restores_the_previous_subreaper_state():
    with closing(Orphans(owns_process=False)):
        Orphans(owns_process=False).close()
        assert is_subreaper()
    assert not is_subreaper()


def test_two_launchers_leave_no_subreaper_if_the_first_closes_first():
    first = Orphans(owns_process=False)
    second = Orphans(owns_process=False)

    first.close()
    second.close()

    assert not is_subreaper()


def test_an_orphan_is_reaped_when_it_has_ended_unless_somebody_awaits_it(start_process, orphans):
    worker = start_process()
    child, awaited = worker.fork(), worker.fork()
    end(worker.pid)
    orphans.reap(0, [], [])
    assert processes.stat(child).parent == os.getpid()
    end(child)
    end(awaited)
    orphans.reap(1, [], [awaited])
    assert processes.stat(child) is None
    assert processes.stat(awaited) is not None


@pytest.mark.parametrize("new_session", [True, False], ids=["a daemon", "a child of a function"])
def test_an_orphan_that_looks_like_an_own_child_is_reaped_if_its_family_knows_it(start_process, orphans, new_session):
    worker = start_process(new_session=new_session)
    family, child = Family(worker.pid), worker.fork("first=os.setsid" * new_session)
    family.look()
    end(worker.pid)
    end(child)
    orphans.reap(0, [family], [])
    assert processes.stat(child) is None
    assert worker.process.wait() == -9, "the status of a worker is for the agent"


@pytest.mark.parametrize("new_session", [True, False])
def test_a_program_that_uses_the_agent_as_a_library_keeps_the_status_of_its_own_children(
    start_process, orphans, new_session
):
    own = start_process(new_session=new_session)
    own.tell("os._exit(7)")
    await_end(own.pid)
    for now in (0, 1e6):
        orphans.reap(now, [], [])
    assert own.process.wait() == 7


def test_torchrun_reaps_any_child_that_nobody_has_claimed_for_long(start_process):
    with closing(Orphans(owns_process=True)) as orphans:
        end(child := start_process().pid)
        is_left = []
        for now in (0, UNCLAIMED_SECONDS - 1, UNCLAIMED_SECONDS):
            orphans.reap(now, [], [])
            is_left.append(processes.stat(child) is not None)
    assert is_left == [True, True, False]
