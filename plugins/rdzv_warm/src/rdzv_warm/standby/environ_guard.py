"""Stops a standby before it gets the value of a variable of the round, such as ``RANK``.

The standby knows the names of the round's variables, but not their values. Each ``_judge`` method returns where the
program is if it must wait for the round, and otherwise None. Code that lists the environment gets the expected names.
That is noted, so that the standby is not used if the real round has other names.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import Any

from rdzv_warm import guesses
from rdzv_warm.channel import is_of_the_round
from rdzv_warm.standby.environment import PrivateCopy, WatchedName
from rdzv_warm.standby.frames import find_caller, find_importing_frame, module_of, place_of
from rdzv_warm.standby.listings import NameTest, find_name_test, find_private_copy
from rdzv_warm.standby.waiting import WORKER_API, Standby

_USE_VALUES = ("__getitem__", "__setitem__", "__delitem__", "__repr__", "__reduce_ex__", "values")
"""These methods use the variable that their first argument names, or else all variables."""


class EnvironGuard:
    """Watches ``os.environ`` and ``os.environb``.

    Args:
        guard: Calls a ``_judge`` method with some arguments, and waits for the round if it says so.
        unwatched: Calls a function while the guards are off. If they are off already, it only returns None.
    """

    def __init__(self, standby: Standby, guard: Callable[..., None], unwatched: Callable[..., Any]) -> None:
        self.variables_read: set[str] = set()
        """The names that were looked up. ``guards`` uses it to learn which variables torch's compiler reads."""
        self._standby = standby
        self._round = standby.round
        self._guard = guard
        """Calls a ``_judge`` method, and waits for the round if that returns a place in the program."""
        self._unwatched = unwatched
        """Calls a function without watching it. Inside such a call, or in the worker, it only returns None."""
        self._plain: Any = type(os.environ)
        """The original class of the environment, whose methods are not watched."""

    def install(self) -> None:
        """Change the class of both objects, so that code which already holds them is watched too."""
        methods = {name: self._watched_method(name) for name in _USE_VALUES}
        # The lambdas get the environment as their ``self``. A bound method of this class would not get it.
        methods["__iter__"] = lambda environ: iter(self._list_names(environ))
        methods["__len__"] = lambda environ: len(self._list_names(environ))
        methods["keys"] = lambda environ: self._keys(environ)
        methods["items"] = lambda environ: self._items(environ)
        guarded = type(self._plain.__name__, (self._plain,), methods)  # a subclass with the same name

        for environ in (os.environ, os.environb):
            environ.__class__ = guarded
            self._standby.undo.callback(setattr, environ, "__class__", self._plain)  # runs when it becomes the worker

    def _watched_method(self, method: str) -> Callable[..., Any]:
        """Wrap a method of ``os.environ``, so that it first waits for the round if it uses a variable of the round."""

        def call(environ: object, *arguments: Any) -> Any:
            if method == "__getitem__" and type(arguments[0]) is WatchedName and arguments[0].is_being_copied():
                return ""  # a placeholder in a copy of the environment; PrivateCopy replaces it before it is used
            self._guard(self._judge_variable, *arguments[:1])
            return getattr(self._plain, method)(environ, *arguments)

        return call

    def _judge_variable(self, name: object = None) -> str | None:
        """If using this variable must wait for the round, return where the program is, for the log; otherwise None.

        Without a name, all variables are used.
        """
        if not isinstance(name, str | bytes):
            return f"{place_of(find_caller())}, which reads the whole environment"

        variable = str(os.fsdecode(name))
        self.variables_read.add(variable)
        if not is_of_the_round(variable):
            return None
        # rdzv_core.worker may read them early: it is imported again when this process becomes the worker.
        if module_of(find_importing_frame()) == WORKER_API:
            return None
        return _place_of_use(find_caller(), variable)

    def _list_names(self, environ: Any) -> list[Any]:
        """Return the names of the environment, with the names that the round is expected to set in front.

        A loop that uses each variable then waits before it uses any. The guards' own code gets only the real names.
        """

        def list_with_round() -> list[Any]:
            self._round.note_listing(place_of(find_caller()))
            of_round = [_as_key(name, environ) for name in self._round.names]
            return [*of_round, *self._plain.__iter__(environ)]

        return self._unwatched(list_with_round) or list(self._plain.__iter__(environ))

    def _keys(self, environ: Any) -> Any:
        """Stand in for ``keys()``, and wait for the round if the caller copies the environment, with two exceptions.

        ``dict()`` and ``update()`` call ``keys()`` too, and then read each value.
        """
        frame = find_caller()

        # These few modules are known to need no variable of the round in their copy of the environment.
        if module_of(frame) in (*guesses.COPY_ENVIRONMENT_FOR_A_COMMAND, guesses.DOTENV):
            return list(self._plain.__iter__(environ))

        # A function that only looks up names in its copy need not wait until it looks up one of the round.
        if environ is os.environ:  # and not os.environb
            names = self._unwatched(self._list_for_private_copy, frame)
            if names:
                return names

        # Any other copy must wait now. If it waited at its first value, it would already hold the names that we expect
        # the round to have, which may be wrong. Code that does not spell out "keys" has come here through dict(),
        # update() or the like, and so makes a copy.
        is_copying = "keys" not in frame.f_code.co_names
        if is_copying:
            self._guard(self._judge_variable)
        return self._plain.keys(environ)

    def _list_for_private_copy(self, frame: FrameType) -> list[str] | None:
        """If ``frame`` makes a copy in which it only looks up names, return keys that wait when they are looked up."""
        variable = find_private_copy(frame, os.environ)
        if not variable:
            return None
        self._round.note_listing(place_of(frame))
        copy = PrivateCopy(frame, variable, self._round, wait=partial(self._guard, _place_of_use, frame))
        return [*copy.names, *self._plain.__iter__(os.environ)]

    def _items(self, environ: Any) -> Any:
        if test := self._unwatched(find_name_test, find_caller(), environ):
            return self._tested_items(environ, test)
        self._guard(self._judge_variable)
        return self._plain.items(environ)

    def _tested_items(self, environ: Any, test: NameTest) -> Iterator[tuple[Any, Any]]:
        """Leave out the items of the round if the loop would skip them all."""
        self._guard(self._judge_test, environ, test)
        for name in self._plain.__iter__(environ):
            yield name, environ[name]

    def _judge_test(self, environ: Any, test: NameTest) -> str | None:
        """Judge a loop over ``items()`` that skips each variable whose name fails ``test``.

        If a variable of the round may pass, the loop must wait: return where the program is. Otherwise return None.
        """
        loop = find_caller()
        may_use = test.bind(loop)
        if any(may_use(_as_key(name, environ)) for name in self._round.names):
            return self._judge_variable()

        # The round may yet bring another name, which would pass the test.
        self._round.note_listing(place_of(loop), lambda name: may_use(_as_key(name, environ)))
        return None


def _as_key(name: str, environ: Any) -> Any:
    """Return a name as ``os.environ`` or ``os.environb`` has it."""
    return environ.decodekey(os.fsencode(name))


def _place_of_use(frame: FrameType, variable: str) -> str:
    return f"{place_of(frame)}, which uses {variable}"
