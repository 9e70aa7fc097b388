"""The processes of one worker. They are found from the launcher downwards, so no stranger can be among them."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import suppress

from rdzv_launcher.proc import processes
from rdzv_launcher.proc.processes import Children, Stat


class Family:
    """A process that the launcher has started, and all that come from it. The launcher adopts their orphans."""

    def __init__(self, first: int) -> None:
        self.first = first
        found = processes.stat(first)
        self.members: dict[int, Stat] = {first: found} if found else {}
        """As of the last :meth:`look`, and with zombies."""
        self.has_session = found is not None and found.session != os.getsid(0)
        """A function runs in the session of its launcher."""
        self._sessions = {found.session} if found and self.has_session else set()

    @property
    def living(self) -> list[int]:
        """The members that were alive."""
        return [pid for pid, stat in self.members.items() if stat.is_alive]

    @property
    def attached(self) -> list[int]:
        """Those of them that have not left the worker's session, as a daemon does."""
        return [pid for pid in self.living if not self.has_session or self.members[pid].session in self._sessions]

    def look(self, children: Children | None = None) -> None:
        """Find the members anew. One look at several families can share ``children``."""
        children = children or processes.find_children()
        members: dict[int, Stat] = {}
        for pid, before in self.members.items():
            _add(members, pid, children, started=before.started)
        seen: set[int] = set()
        while orphans := set(filter(self._is_orphan, children(os.getpid()))) - seen - members.keys():
            seen |= orphans  # one of them may end now, and leave the next orphan
            for pid in orphans:
                _add(members, pid, children)
        self.members = members
        self._sessions &= {stat.session for stat in self.members.values()}  # the id of an empty session is free again

    def include(self, program: int) -> None:
        """Count a process of the worker as attached, also if a wrapper has given it a session of its own."""
        if _child_of_launcher_above(program) is not None and (found := processes.stat(program)):
            self.members[program] = found
            if self.has_session and found.session != os.getsid(0):
                self._sessions.add(found.session)

    def heir(self, program: int) -> int | None:
        """Return the child of the launcher that is ``program``, or has it below; None if that has gone."""
        found, before = processes.stat(program), self.members.get(program)
        return _child_of_launcher_above(program) if found and before and found.started == before.started else None

    def pythons(self) -> list[int]:
        """Return the attached Python processes that have no other one above them."""
        found = set(filter(processes.is_python, self.attached))
        return [pid for pid in found if found.isdisjoint(self.ancestors(pid))]

    def ancestors(self, pid: int) -> Iterator[int]:
        """Return the members above a member."""
        for _ in self.members:  # ids that were used again could form a circle
            if pid not in self.members or (pid := self.members[pid].parent) not in self.members:
                return
            yield pid

    def send(self, pids: Iterable[int], *numbers: int) -> None:
        """Send signals to these members."""
        for pid in pids:
            processes.send(pid, self.members[pid].started, *numbers)

    def kill(self) -> None:
        """Send SIGKILL to all members."""
        self.send(self.living, signal.SIGKILL)

    def _is_orphan(self, child: int) -> bool:
        """The leader of a session is none: it is a member already, or a new process with the id of an old one."""
        with suppress(OSError):
            return (session := os.getsid(child)) in self._sessions and session != child
        return False


def _add(members: dict[int, Stat], pid: int, children: Children, *, started: int | None = None) -> None:
    """Add a process and all below it, unless it has ``started`` at another time."""
    waiting = [(pid, started)]
    while waiting:
        pid, started = waiting.pop()
        if pid in members or (started is None and processes.is_thread(pid)):
            continue
        if (found := processes.stat(pid)) and started in (None, found.started):
            members[pid] = found
            waiting += [(child, None) for child in children(pid)]


def _child_of_launcher_above(pid: int) -> int | None:
    while found := processes.stat(pid):
        if found.parent == os.getpid():
            return pid
        pid = found.parent
    return None
