"""Reports to the leader where the workers are when they do not move: who waits, who works, and by which sign.

The leader judges the reports of all nodes, in ``rdzv_engine/machine/hangs.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from logging import ERROR, INFO, WARNING
from typing import Any

from rdzv_core.text import mask_secrets, show_duration
from rdzv_engine.for_launcher import Place, Position, Restart, Standstill, WorkersCounted
from rdzv_launcher.rules.signs import AGAINST_HANG, AGAINST_LIMIT, MOVE, NEVER, Proof, Signs
from rdzv_launcher.watchers.interface import Action, Round, Say, Scene, Watcher
from rdzv_launcher.watchers.places import describe_place
from rdzv_launcher.worker.samples import INTERVAL, Awaited, Gap

REPORT_SECONDS = 60.0
"""A report costs a write to the store. So if only its times and places change, a new one is due after this time."""

START_SECONDS = 15.0
"""Workers get at least so long to start, before a warning says that a timeout has no effect on them."""

UNCOUNTED_SECONDS = 10.0
"""If a single worker has run so long after its last collective, its counts do not show how far it has got."""

FIRST_GROUP = "-"
"""A count of the set-up of the first process group, so that a rank that has not come to it is behind."""

_SIGNS = {
    "paused_until": "it has announced a pause",
    "debugged": "it is in a debugger",
    "counted": "it takes part in collectives",
    "stepped": "it reports steps",
    "ended": "it has just ended",
    "unknown": "its launcher cannot watch it",
    "ran": "{} runs Python code",
    "computed": "{} computes",
    "read": "{} reads",
    "wrote": "{} writes",
    "sent": "{} sends",
    "unmeasured": "this system does not show all its I/O",
}
"""What to say of each sign in ``AGAINST_HANG``."""

_BY_LIMIT = "It is reported, and stall_timeout ends it."
_GAPS = {
    Gap.BLOCKING_WAIT: f"has TORCH_NCCL_BLOCKING_WAIT=1, so torch shows no pending collective. A hang may look like "
    f"a sleep. {_BY_LIMIT}",
    Gap.CUDA_GRAPHS: (
        "replays CUDA graphs. Each replay counts as progress, but a hang inside a graph looks like a sleep. "
        f"{_BY_LIMIT}"
    ),
    Gap.TRANSFERS: (
        "uses send and recv of NCCL, which torch does not count exactly. The report of a hang in these calls may not "
        "name a host."
    ),
    Gap.SEQUENCE_NUMBERS: "uses a backend without sequence numbers, so its collectives cannot be counted. To end "
    "hangs, report the steps and set stall_timeout.",
}


class Hangs(Watcher):
    """Do the workers move? If not, do they wait for the job, and does any of them work?"""

    def __init__(self, options: Mapping[str, Any]) -> None:
        super().__init__(options)
        self._timeout: float = options["hang_timeout"] or 0.0
        self._has_had_steps = False
        self._warned: set[object] = set()

    def begin(self, _round: Round, /) -> Iterable[Action]:
        self._reported: Standstill | None = None
        self._looked_at = self._reported_at = NEVER
        self._ends: list[float] = []
        return ()

    def look(self, scene: Scene, /) -> Iterator[Action]:
        if not self._timeout:
            return
        # The leader must hear that the workers have ended before it hears that they are done.
        ends = [signs.ended for signs in scene.workers.values()]
        if scene.now < self._looked_at + INTERVAL and (scene.at_work or ends == self._ends):
            return
        self._looked_at, self._ends = scene.now, ends
        self._has_had_steps |= any(signs.reports_steps for signs in scene.workers.values())
        yield from self._warn_of_blindness(scene)
        new = self._describe(scene) if self._stands_still(scene) else None
        is_old = scene.now >= self._reported_at + min(self._timeout, REPORT_SECONDS)
        if _essence(new) != _essence(self._reported) or (new is not None and is_old and scene.at_work):
            self._reported, self._reported_at = new, scene.now
            yield WorkersCounted(new)

    def needs_stacks(self, scene: Scene, /) -> bool:
        return self._reported is not None and scene.restart is Restart.STALL

    def explain(self, scene: Scene, places: Mapping[int, Place], /) -> Iterator[Action]:
        has_counts = all(signs.has_joined and not signs.blindness for signs in scene.at_work.values())
        if self._reported is None and not has_counts:
            return
        if self._reported is not None:
            yield from _say_why(self._reported, self._timeout)
        standstill, where = self._describe(scene), {rank: place.where for rank, place in places.items()}
        positions = tuple(replace(p, where=where.get(p.rank) or p.where) for p in standstill.positions)
        yield WorkersCounted(replace(standstill, positions=positions), is_last=True)

    def _stands_still(self, scene: Scene) -> bool:
        if not scene.at_work or self._is_overdue(scene):
            return bool(scene.workers)
        proof = AGAINST_HANG if scene.round.world == 1 else MOVE  # one worker alone has no collectives
        return any(_quiet_seconds(signs, proof, scene) >= self._timeout for signs in scene.at_work.values())

    def _is_overdue(self, scene: Scene) -> bool:
        """A node without a program at work says so in any case, since it cannot know whether others report steps."""
        limit = math.inf if self._has_had_steps and scene.at_work else limit_without_steps(self.options, scene)
        moved = max(scene.round.began, scene.timers_reset, *(s.last(AGAINST_LIMIT) for s in scene.workers.values()))
        pause_end = max((signs.pause_end(AGAINST_LIMIT) for signs in scene.at_work.values()), default=NEVER)
        return scene.now >= max(moved + limit, pause_end)

    def _describe(self, scene: Scene) -> Standstill:
        positions = tuple(self._position(rank, signs, scene) for rank, signs in scene.workers.items())
        still = {rank: _quiet_seconds(signs, MOVE, scene) for rank, signs in scene.workers.items()}
        waiting = [position.rank for position in positions if position.waits] or scene.at_work or still
        seconds, moves = max(still[rank] for rank in waiting), min(still.values()) < self._timeout
        overdue = self._is_overdue(scene)
        if self._timeout and not overdue and not any(position.waits or position.works for position in positions):
            # The work after the last collective was no standstill, and may be all that the job does.
            seconds = min(_quiet_seconds(signs, AGAINST_HANG, scene) for signs in scene.workers.values())
        return Standstill(seconds=seconds, positions=positions, moves=moves, overdue=overdue)

    def _position(self, rank: int, signs: Signs, scene: Scene) -> Position:
        works = _quiet_seconds(signs, AGAINST_HANG, scene) < self._timeout
        sign = _name_sign(signs, scene.now - self._timeout) if works else ""
        begun = {} if signs.blindness else dict(signs.begun) if signs.has_joined else {FIRST_GROUP: 0}
        if scene.round.world == 1 and signs.ran > signs.counted + UNCOUNTED_SECONDS:
            begun = {}
        if not signs.is_at_work:
            return Position(rank=rank, works=works, sign=sign, begun=begun, exited=True)
        if signs.is_mute:
            return Position(rank=rank, where="a call that holds the GIL", works=works, sign=sign, mute=True)
        if waits := signs.awaited is Awaited.PEERS:
            begun = {group: signs.begun[group] for group in signs.pending} | {FIRST_GROUP: 1}
        loads = signs.awaited is Awaited.LOADER
        where = describe_place(signs.stack, loads=loads)
        return Position(
            rank=rank, where=where, waits=waits, loads=loads, works=works, sign=sign, state=signs.state, begun=begun
        )

    def _warn_of_blindness(self, scene: Scene) -> Iterator[Action]:
        """Say each thing once that the option cannot see."""
        has_started = scene.now - scene.round.began > max(self._timeout, START_SECONDS)
        for rank, signs in scene.at_work.items():
            for gap in sorted(signs.gaps):
                yield from self._once(gap, WARNING, f"is limited in this job: rank {rank} {_GAPS[gap]}")
            if signs.raised_timeout > self._timeout:
                text = (
                    f"is {show_duration(self._timeout)}, but the script has raised the timeout of its process group "
                    f"to {show_duration(signs.raised_timeout)}. If ranks may wait this long for an idle rank, raise "
                    "hang_timeout too, or call worker.progress(pause=SECONDS)."
                )
                yield from self._once("timeout", WARNING, text)
            if signs.sampling_error:
                if has_started:
                    text = (
                        f"has no effect while rank {rank} cannot be watched: {mask_secrets(signs.sampling_error)}. "
                        "If this lasts, only stall_timeout with reported steps ends a hang."
                    )
                    yield from self._once("sampling error", WARNING, text)
            elif signs.blindness == "no counters" and Gap.SEQUENCE_NUMBERS not in signs.gaps:
                text = (
                    f"cannot work: the torch of rank {rank} does not tell which collectives are complete. Its "
                    "flight recorder is off, or this backend has one only in a newer torch. stall_timeout still "
                    "limits the time between two collectives, or between two steps if you report them."
                )
                yield from self._once(signs.blindness, ERROR, text)
            elif signs.blindness == "no sample" and has_started:
                text = (
                    f"has no effect so far: the launcher does not see the program of rank {rank}. A wrapper may have "
                    "replaced PYTHONPATH, or is itself written in Python. Then import rdzv_core.worker in the program."
                )
                yield from self._once(signs.blindness, WARNING, text)

    def _once(self, about: object, level: int, text: str) -> Iterator[Action]:
        if about not in self._warned:
            self._warned.add(about)
            yield Say(level, f"Option 'hang_timeout' {text}")


def limit_without_steps(options: Mapping[str, Any], scene: Scene) -> float:
    """Return the seconds for which a program that reports no steps may stand still, whatever it does."""
    limit = options["stall_timeout"]
    return float(limit) if options["hang_timeout"] and limit and limit != "auto" and scene.round.world > 1 else math.inf


def _quiet_seconds(signs: Signs, proof: Proof, scene: Scene) -> float:
    return scene.now - max(signs.quiet_since(proof), scene.round.began, scene.timers_reset)


def _name_sign(signs: Signs, since: float) -> str:
    """Of the signs after ``since``, say the first in the table."""
    name = next((name for name in _SIGNS if getattr(signs, name) > since), None)
    name = "unknown" if name == "unmeasured" and signs.blindness else name
    return _SIGNS[name].format(signs.doers.get(name, "it")) if name else "its timeout has just started"


def _essence(standstill: Standstill | None) -> object:
    """What the leader decides by."""
    if standstill is None:
        return None
    kinds = [
        (p.rank, p.waits, p.loads, p.exited, p.mute, p.works, None if p.works else p.begun)
        for p in standstill.positions
    ]
    return standstill.moves, standstill.overdue, kinds


def _say_why(standstill: Standstill, timeout: float) -> Iterator[Action]:
    still = f"No collective of this node has begun or ended for {standstill.seconds:.0f} s"
    if standstill.overdue:
        remedy = "raise stall_timeout, or announce it with worker.progress(pause=SECONDS)"
        yield Say(INFO, f"{still}, which is the limit of stall_timeout. If this pause was expected, {remedy}.")
    elif standstill.seconds >= timeout and not any(position.works for position in standstill.positions):
        yield Say(INFO, f"{still}, and all ranks are idle. If this pause was expected, raise hang_timeout.")
