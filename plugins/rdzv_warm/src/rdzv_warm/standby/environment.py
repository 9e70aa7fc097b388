"""The environment of a standby: it lists the names of the round's variables, and waits before it gives their values.

The launcher says which names it expects. The standby tells :class:`RoundVariables` who has relied on them, and does not
become the worker if the round has other names.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import FrameType
from typing import Any


class RoundVariables:
    """The variables of the round that is to come."""

    def __init__(self, names: Iterable[str]) -> None:
        self.names = sorted(names)
        """Those that the launcher expects."""
        self.values: Mapping[str, str] = {}
        """Empty until the round."""
        self._listings: list[tuple[str, Callable[[str], bool]]] = []

    def note_listing(self, place: str, may_use: Callable[[str], bool] = lambda _name: True) -> None:
        """Remember that code has gone through the environment, and which names matter to it."""
        self._listings.append((place, may_use))

    def find_surprise(self, names: Iterable[str]) -> str | None:
        """Say which code has got a wrong list, if the round has these names."""
        for name in sorted(set(names).symmetric_difference(self.names)):
            for place, may_use in self._listings:
                if may_use(name):
                    news = "is gone" if name in self.names else "is new"
                    return f"{place} has listed the environment, and the variable {name} {news}"
        return None


class PrivateCopy:
    """A copy of the environment in a local variable of ``frame``, whose function only looks up names in it.

    The round's variables have empty values in it at first, and their keys are :class:`WatchedName` objects. Each lookup
    must hash or compare such a key. The key then calls :meth:`fill`, so the program never sees an empty value.
    """

    def __init__(self, frame: FrameType, variable: str, round_: RoundVariables, wait: Callable[[str], object]) -> None:
        """Make the keys for the round's variables, so that the copy need not wait until one of them is looked up.

        ``variable`` is the name of the local variable that gets the copy. ``wait`` blocks until the round has begun.
        """
        self._frame: FrameType | None = frame
        self._variable = variable
        self._round = round_
        self._wait = wait
        self.names = [WatchedName(name) for name in round_.names]
        for name in self.names:
            name.copy = self

    def fill(self, used: WatchedName) -> None:
        """Wait for the round, and replace the empty values in the program's copy of the environment by the real ones.

        The key ``used`` calls this whenever it is hashed or found equal, which is how we notice that it is looked up.
        """
        if self._frame is None:  # it is filled already
            return
        copy = self._frame.f_locals.get(self._variable)
        # If the variable does not hold a dictionary with this key, the copy is still being built, or is gone.
        if type(copy) is not dict or not any(key is used for key in copy):
            return

        self._frame = None  # mark it as filled now: the assignments below hash the names, and so call this method again
        self._wait(str(used))
        for name in self.names:
            copy[name] = self._round.values[name]


class WatchedName(str):
    """The name of a variable of the round, as a key of a :class:`PrivateCopy`."""

    __slots__ = ("copy", "is_copied")
    copy: PrivateCopy
    is_copied: bool

    def is_being_copied(self) -> bool:
        """Only the first read of this name from the environment is the one for the copy."""
        is_first = not hasattr(self, "is_copied")
        self.is_copied = True
        return is_first

    def __hash__(self) -> int:
        self.copy.fill(self)
        return super().__hash__()

    def __eq__(self, other: object) -> bool:
        is_equal = super().__eq__(other)
        if is_equal is True:  # and not NotImplemented
            self.copy.fill(self)
        return is_equal

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)  # a copy or a pickle of it is a plain string
