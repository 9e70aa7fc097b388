"""Finds the errors that C++ has logged in a worker that has failed, if its stderr is a regular file.

The launcher never stands between a worker and its output. So what goes to a terminal or a pipe cannot be read.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import takewhile

INHERITED = "/proc/self/fd/2"
"""The launcher's own stderr, which its workers share unless torchrun redirects theirs."""

TAIL = 1024 * 1024
"""Bytes that are read from the end. The stacks of all workers may follow the line."""

_FATAL = re.compile(r"what\(\): +|terminated with exception: |(?=Aborting process)|\[F\d{3,4} [\d:.]+ [\w.]+:\d+\] ")
"""What comes before the error in a line of C++, of NCCL's watchdog, or of a fatal check in torch."""

_OF_NCCL = re.compile(r"\[E\d{3,4} [\d:.]+ \w*NCCL\w*\.[ch]pp:\d+\] (?:\[[^\]]*\] ?)*")
"""What comes before the error in a line that one of torch's NCCL backends logs before it gives up."""

_RANK = re.compile(r"\[rank(\d+)\]:|^\s*what\(\): +\[(?:PG [^\]]*\(default_pg\) )?Rank (\d+)\]")
"""The rank in the job. In other places, "Rank" counts within a process group."""


class Stderr:
    """The stderr of the worker with this ``rank``. ``path`` is the file that torchrun has made for it, or empty.

    ``printed_files`` are those that torchrun's ``--tee`` prints.
    """

    def __init__(self, rank: int, path: str, printed_files: Collection[str] = ()) -> None:
        self._rank = rank
        self._is_shared = not path
        self._is_printed = self._is_shared or path in printed_files
        self._path = path or INHERITED
        self._start = 0
        """In a shared file, what comes before this offset is from earlier rounds."""
        if self._is_shared:
            self._start = _size(self._path) or 0

    @property
    def is_readable(self) -> bool:
        """Whether it is a regular file."""
        return _size(self._path) is not None

    def describe_if_hidden(self) -> str:
        """Say where it is, if ``--redirects`` or ``--local-ranks-filter`` keeps it out of the log; otherwise empty."""
        if self._is_printed:
            return ""
        if self._path == os.devnull:
            return f"--local-ranks-filter has discarded the stderr of rank {self._rank}. To keep it, add --tee=2."
        return f"See {self._path} for the stderr of rank {self._rank}."

    def last_error(self) -> str:
        """Return the error that has ended the worker; empty if there is none, or if it may be another worker's."""
        lines = self._read_tail()
        return next(self._errors(reversed(lines), _FATAL), "")

    def watchdog_errors(self, exception: str) -> Iterator[str]:
        """Yield the errors that NCCL's watchdog has logged in this worker, oldest first.

        ``exception`` is the first line of the worker's exception, or empty. Errors after that line are left out.
        """

        def is_before_exception(line: str) -> bool:
            return not (line.endswith(exception) and self._is_own(line))  # the second check is slow in a long line

        lines: Iterable[str] = self._read_tail()
        if exception:  # an error after it cannot be its cause
            lines = takewhile(is_before_exception, lines)

        # The watchdog's line may quote the error, after words such as "terminated with exception: ".
        return (_FATAL.split(error)[-1] for error in self._errors(lines, _OF_NCCL))

    def _errors(self, lines: Iterable[str], prefix: re.Pattern[str]) -> Iterator[str]:
        """Yield what follows the ``prefix`` in the worker's own lines."""
        for line in lines:
            if prefix.search(line) and self._is_own(line):
                yield prefix.split(line)[-1].strip()

    def _is_own(self, line: str) -> bool:
        return not self._is_shared or _rank_in(line) == str(self._rank)

    def _read_tail(self) -> list[str]:
        """Return the last lines of this round; none if they cannot be read."""
        size = _size(self._path)
        if size is None:
            return []  # to read a pipe would take output away

        with suppress(OSError), open(self._path, "rb") as file:
            file.seek(max(self._start, size - TAIL))
            return file.read(TAIL).decode(errors="replace").splitlines()
        return []


def _rank_in(line: str) -> str | None:
    """The rank that has written a line; None if it names none, or if the lines of several ranks are mixed in it."""
    ranks = {prefix or in_text for prefix, in_text in _RANK.findall(line)}
    return ranks.pop() if len(ranks) == 1 else None


def _size(path: str) -> int | None:
    """Return the size of a regular file; None for anything else."""
    with suppress(OSError):
        found = os.stat(path)
        return found.st_size if stat.S_ISREG(found.st_mode) else None
    return None
