"""Tells the daemons of a worker apart while it is stopped: an upload must go on, and a server must free its port."""

from __future__ import annotations

import math
from collections import defaultdict

from rdzv_launcher.proc.family import Family
from rdzv_launcher.proc.saves import Saves
from rdzv_launcher.proc.traffic import Connections


class Daemons:
    """The members of a family that have left the worker's session. Those of one session count as one program."""

    def __init__(self, family: Family) -> None:
        self._family = family
        self._saves: defaultdict[int, Saves] = defaultdict(Saves)
        """By session."""

    def look(self, now: float, connections: Connections) -> None:
        """Look whether the daemons save. It does not search for new ones: :meth:`Family.look` does."""
        for session, pids in self._by_session().items():
            if self._saves[session].is_due(now):
                self._saves[session].look(pids, now, connections)

    @property
    def pids_in_saving_sessions(self) -> list[int]:
        """The processes of the daemons that were ever seen to save or upload."""
        saving = []
        for session, pids in self._by_session().items():
            if self._saves[session].seen_saving_at > -math.inf:
                saving += pids
        return saving

    def _by_session(self) -> dict[int, list[int]]:
        daemons = set(self._family.living_pids) - set(self._family.attached_pids)
        sessions = defaultdict(list)
        for pid in sorted(daemons):
            sessions[self._family.members[pid].session].append(pid)
        return sessions
