"""What our handler of the log does with an exception that arrives while it writes."""

from __future__ import annotations

import logging
import signal
from unittest.mock import Mock

import pytest
from torch.distributed.elastic.multiprocessing import SignalException

from rdzv_launcher.log_output import _Handler


def write_line(error: Exception) -> None:
    _Handler(Mock(write=Mock(side_effect=error))).handle(logging.makeLogRecord({"msg": "a line"}))


def test_a_signal_within_a_line_reaches_the_caller():
    with pytest.raises(SignalException):
        write_line(SignalException("got SIGTERM", signal.SIGTERM))


def test_a_broken_stream_does_not(capsys):
    write_line(BrokenPipeError())
    assert "BrokenPipeError" in capsys.readouterr().err
