"""The option ``notice_command``, with real commands."""

from __future__ import annotations

import threading

import pytest

from rdzv_launcher.supervisor import notice_command


class ThreeRuns(threading.Event):
    """Is set after the third pause. The pauses take no time."""

    pauses = 0

    def wait(self, timeout: float | None = None) -> bool:
        self.pauses += 1
        if self.pauses == 3:
            self.set()
        return self.is_set()


def test_notice_is_given_when_the_command_first_succeeds(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    stop, notices = ThreeRuns(), []
    notice_command.watch_command("test -e ran || ! touch ran", lambda: notices.append(stop.pauses), stop)
    assert (notices, caplog.messages) == ([1], [])


@pytest.mark.parametrize(
    ("command", "timeout", "words"), [("no-such-program", 60, "does not find it"), ("sleep 600", 0.01, "did not end")]
)
def test_a_broken_command_gives_one_warning_and_no_notice(monkeypatch, caplog, command, timeout, words):
    monkeypatch.setattr(notice_command, "TIMEOUT", timeout)
    notice_command.watch_command(command, pytest.fail, ThreeRuns())
    assert caplog.text.count(words) == 1
