"""Which writes of a real process hold the guard back. The test gives the times."""

from __future__ import annotations

import socket
import threading

import pytest

from rdzv_launcher.guard.running_save import (
    BRIEF_SECONDS,
    GAP_SECONDS,
    LONGEST_SECONDS,
    PAUSE_SECONDS,
    STALL_SECONDS,
    RunningSave,
)
from rdzv_launcher.proc.traffic import Connections, kernel_lists_connections

MEGABYTE = "bytes(2**20)"
IN_THREAD = "import threading; t = threading.Thread(target=lambda: {}); t.start(); t.join()"
LATE = BRIEF_SECONDS + GAP_SECONDS


def is_over_at(save: RunningSave, process, now: float) -> bool:
    save.look([process.pid], [process.pid], now, Connections())
    return save.is_over(now)


def watch(process) -> RunningSave:
    save = RunningSave(0.0)
    assert not is_over_at(save, process, 0.0)  # one look cannot tell
    return save


OPEN = "file = open('a', 'wb', 0)"
SAVE_AND_CLOSE = f"{OPEN}; file.write({MEGABYTE}); file.close()"


@pytest.mark.parametrize(
    ("before", "after", "now", "is_over"),
    [
        pytest.param("pass", "pass", GAP_SECONDS, True, id="nothing"),
        pytest.param(OPEN, f"file.write({MEGABYTE})", LATE, False, id="a long save"),
        pytest.param(OPEN, IN_THREAD.format(f"file.write({MEGABYTE})"), LATE, False, id="in the background"),
        pytest.param("pass", OPEN, LATE, False, id="a new file that is still empty"),
        pytest.param("pass", SAVE_AND_CLOSE, GAP_SECONDS, False, id="between two files"),
        pytest.param("pass", SAVE_AND_CLOSE, LATE, True, id="a save after each step"),
        pytest.param(f"{OPEN}; file.write({MEGABYTE})", "file.write(b'loss')", GAP_SECONDS, True, id="a large log"),
        pytest.param("pass", "file = open('a', 'ab', 0)", GAP_SECONDS, True, id="a new log"),
        pytest.param(
            "null = open('/dev/null', 'wb', 0)",
            IN_THREAD.format(f"null.write({MEGABYTE})"),
            GAP_SECONDS,
            True,
            id="a thread that writes to no file, as gloo's does",
        ),
    ],
)
def test_only_a_save_holds_the_guard_back(start_process, before, after, now, is_over):
    process = start_process()
    process.do(before)
    save = watch(process)

    process.do(after)
    assert is_over_at(save, process, now) is is_over


def test_the_time_for_pauses_between_large_files_counts_from_the_first(start_process):
    process = start_process()
    save = watch(process)

    for began_at, is_over in ((0.0, False), (0.6 * PAUSE_SECONDS, False), (PAUSE_SECONDS, True)):
        process.do(OPEN)
        assert not is_over_at(save, process, began_at)
        process.do(f"file.write({MEGABYTE})")
        assert not is_over_at(save, process, began_at)
        process.do("file.close()")
        assert is_over_at(save, process, began_at + GAP_SECONDS) is is_over


def test_a_long_first_file_does_not_use_up_the_time_for_pauses(start_process):
    process = start_process()
    process.do(OPEN)
    save = RunningSave(0.0, has_written=True)
    assert not is_over_at(save, process, 0.0)  # the first look shows no sign, because it has nothing to compare

    closed_at = 2 * PAUSE_SECONDS
    process.do(f"file.write({MEGABYTE})")
    assert not is_over_at(save, process, closed_at)
    process.do("file.close()")

    assert not is_over_at(save, process, closed_at + GAP_SECONDS)
    assert is_over_at(save, process, closed_at + PAUSE_SECONDS)


def test_a_save_may_stall_with_its_file_open_but_not_for_ever(start_process):
    process = start_process()
    save = watch(process)
    process.do(OPEN)

    assert not is_over_at(save, process, 1.0)
    assert not is_over_at(save, process, STALL_SECONDS)
    assert is_over_at(save, process, STALL_SECONDS + GAP_SECONDS)


def test_a_file_that_grows_without_end_gets_the_longest_time(start_process):
    process = start_process()
    process.do(OPEN)
    save = watch(process)

    for now, is_over in ((LONGEST_SECONDS - 1, False), (LONGEST_SECONDS, True)):
        process.do(f"file.write({MEGABYTE})")
        assert is_over_at(save, process, now) is is_over


@pytest.mark.skipif(not kernel_lists_connections(), reason="needs sock_diag")
@pytest.mark.parametrize(("answer_size", "is_over"), [(1, False), (2**20, True)], ids=["upload", "collective"])
def test_an_upload_is_a_save_and_an_exchange_is_none(start_process, answer_size, is_over):
    process = start_process()
    with socket.create_server(("127.0.0.1", 0)) as server:
        process.do(f"import socket; peer = socket.create_connection({server.getsockname()})")
        connection, _ = server.accept()
    save = watch(process)

    def answer() -> None:
        connection.recv(2**20, socket.MSG_WAITALL)
        connection.sendall(bytes(answer_size))

    with connection:
        answering = threading.Thread(target=answer)
        answering.start()
        process.do(f"peer.sendall({MEGABYTE}); peer.recv({answer_size}, socket.MSG_WAITALL)")
        answering.join()
        assert is_over_at(save, process, LATE) is is_over
