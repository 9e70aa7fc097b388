"""How often the nodes of a run can write its one value, and what to advise if they write too often.

Only one write wins in the time that a write takes, however many are sent. A job is *crowded* if its keep-alives leave
too little of that time for its other writes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from inspect import getattr_static
from numbers import Real

from rdzv_core.backend import Finding, RendezvousBackend

_TURNS_IN_AN_INTERVAL = 3
"""In one keep-alive interval, each node could write so often. So keep-alives take a third of the store's time."""

_TOLERATED_EXCESS = 1.5
"""A write may take so many times as long as its backend declares. Keep-alives then take half of the store's time."""

_USUAL_THROTTLE = 1.0
"""The seconds that several cloud stores demand between two writes of one object."""

_UNDEFINED = object()


def interval_for(nodes: int, write_seconds: float) -> float:
    """Return the keep-alive interval that so many nodes need."""
    return round(_TURNS_IN_AN_INTERVAL * nodes * write_seconds, 3)  # without the noise of floats


def declared_write_seconds(backend: RendezvousBackend) -> float:
    """Return the backend's ``write_seconds``; 0 if it declares none.

    Raises:
        ValueError: It is not a number of seconds.
    """
    seconds = getattr(backend, "write_seconds", 0.0)  # a backend that was written for torch lacks our base class

    # A mock, or a proxy for remote calls, makes up an object for any name that it is asked for.
    is_defined = getattr_static(backend, "write_seconds", _UNDEFINED) is not _UNDEFINED
    if not is_defined and type(seconds) not in (int, float):
        return 0.0

    is_number = isinstance(seconds, Real) and not isinstance(seconds, bool)
    if not is_number or not 0 <= seconds < math.inf:
        raise ValueError(
            f"The backend '{backend.name}' declares write_seconds={seconds!r}. Expected the seconds that one write "
            "takes, as a finite number of at least 0, such as 0.1."
        )
    return float(seconds)


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """What a job demands of its store, and what the store was seen to give."""

    nodes: int
    interval: float
    """The job's seconds between two keep-alives."""
    declared: float
    """The backend's ``write_seconds``."""
    measured: float
    """The seconds that a write has taken of late."""
    is_throttled: bool = False
    """The store has rejected a write although no other node wrote first, and it accepts other writes."""

    @property
    def _needed(self) -> int:
        return math.ceil(interval_for(self.nodes, self.measured))

    @property
    def _is_too_slow(self) -> bool:
        tolerance = _TOLERATED_EXCESS if self.declared else 1.0
        return interval_for(self.nodes, self.measured) > tolerance * self.interval

    def find_remedy(self) -> str:
        """Advise a longer keep-alive interval, if the nodes' keep-alives take too much of the store's time.

        The store may limit the rate of writes (a throttle), or be slow. Return an empty text if the present interval
        seems to be enough.
        """
        # No client can measure a throttle, so name the usual one.
        needed_if_throttled = math.ceil(interval_for(self.nodes, _USUAL_THROTTLE))
        if self.is_throttled and not self.declared and needed_if_throttled > max(self.interval, self._needed):
            return (
                f"If the store allows one write a second, {self.nodes} nodes need "
                f"keep_alive_interval={needed_if_throttled}s. Set that on all nodes, or let the backend declare its "
                "limit as write_seconds."
            )

        if not self._is_too_slow:
            return ""
        instead = f" instead of {self.declared:g}" if self.declared else ""
        return (
            f"A write takes {self.measured:.2g} s, so {self.nodes} nodes need keep_alive_interval={self._needed}s. "
            f"Set that on all nodes, or let the backend declare write_seconds={self.measured:.2g}{instead}."
        )

    def advise(self) -> str:
        """Return what to do about a call that has lost all its races."""
        return self.find_remedy() or (
            f"That can happen while many nodes join. If it goes on, set keep_alive_interval="
            f"{math.ceil(2 * self.interval)}s on all nodes, or use a level-2 backend."
        )

    def judge(self) -> Finding:
        """Return the result for ``rdzv doctor``."""
        job = f"{self.nodes} nodes with a keep-alive every {self.interval:g} s"
        if remedy := self.find_remedy():
            return Finding(level="warning", check="writes", text=f"The backend is too slow for {job}.", advice=remedy)
        return Finding(level="ok", check="writes", text=f"A write takes {self.measured:.2g} s, which serves {job}.")
