"""Imitates a file system that cannot answer for one file or folder."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def failing_with_io_error(name: str, calls: tuple[str, ...] = ("scandir", "listdir")) -> Iterator[None]:
    """Let these functions of ``os`` fail for each path whose last part is ``name``."""

    def wrap(function):
        def call(path=".", **keywords):
            if os.path.basename(str(path).rstrip("/")) == name:
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            return function(path, **keywords)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for call_name in calls:
            patch.setattr(os, call_name, wrap(getattr(os, call_name)))
        yield
