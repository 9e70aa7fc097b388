"""Runs in a launcher as its ``sitecustomize``, and lets one function of the product raise an exception.

A *place* is ``module:function``. The name has no class.
The test and the launcher talk through files in the node's folder.
"""

from __future__ import annotations

import gc
import inspect
import json
import os
import sys
import threading
import traceback
from pathlib import Path
from types import CodeType, FrameType, FunctionType

ORDER = "RDZV_TEST_INJECTION"
"""An environment variable with the arguments of :func:`install`, as JSON."""

ARMED = "armed"
"""The injector acts only while this file exists."""

CALLED = "called"
"""A file with the places that were called while the injector was armed, one in each line."""

HIT = "hit"
"""A file with the thread and the stack in which the exception was raised."""


class InjectedError(Exception):
    """Stands for any error that the code does not expect, such as a bug or a lack of memory."""


class Injector:
    """A profile function. Unlike a wrapper, it also sees inner functions, and functions that were bound earlier.

    Args:
        place: Where to raise the exception. If it is empty, the injector lists the places in :data:`CALLED` instead.
        arm_after: The injector arms itself when this place first returns. If it is empty, the test arms it.
        is_lasting: After the first exception, each later call of that function raises one too.
    """

    def __init__(self, place: str, arm_after: str, is_lasting: bool) -> None:
        self._is_lasting = is_lasting
        self._place = place
        self._arm_after = arm_after
        self._folder = Path(os.environ["RDZV_TEST_PROGRESS"])
        self._armed = str(self._folder / ARMED)
        self._pid = os.getpid()
        self._listed: set[str] = set()
        self._only_once = threading.Lock()

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            self._at_call(frame)
        elif event == "return" and self._arm_after and _place_of(frame) == self._arm_after:
            self._arm_after = ""
            Path(self._armed).touch()

    def _at_call(self, frame: FrameType) -> None:
        place = _place_of(frame)
        is_wanted = place == self._place if self._place else place not in self._listed
        if not is_wanted or not _is_start_of_our_function(frame, place):
            return
        if os.getpid() != self._pid or not os.path.exists(self._armed):
            return

        if not self._place:
            self._listed.add(place)
            with (self._folder / CALLED).open("a") as file:
                file.write(place + "\n")
        elif self._only_once.acquire(blocking=False):
            (self._folder / HIT).write_text(_describe_stack(frame))
            if self._is_lasting:
                _break_for_good(frame.f_code)
            raise InjectedError(place)  # Python passes it on to the function


def _break_for_good(code: CodeType) -> None:
    """Replace the code of each function that has it. Python removes a profile function that has raised an exception."""

    def fail(*_args: object, **_kwargs: object) -> None:
        import sitecustomize  # the function keeps the global names of its own module

        raise sitecustomize.InjectedError("again")

    for function in gc.get_referrers(code):
        if isinstance(function, FunctionType):
            function.__code__ = fail.__code__.replace(co_name=code.co_name, co_freevars=code.co_freevars)


def _place_of(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}"


def _is_start_of_our_function(frame: FrameType, place: str) -> bool:
    """Python also reports a call for the body of a module or class, and when a generator resumes."""
    code = frame.f_code
    is_function = bool(code.co_flags & inspect.CO_OPTIMIZED)
    has_def = not code.co_name.startswith("<") and not code.co_filename.startswith("<")  # no lambda, nothing generated
    is_start = frame.f_lineno == code.co_firstlineno
    return place.startswith("rdzv_") and is_function and has_def and is_start


def _describe_stack(frame: FrameType) -> str:
    places = [_place_of(caller) for caller, _ in traceback.walk_stack(frame)]
    return "\n".join([f"in the thread {threading.current_thread().name}, innermost call first:", *places])


def install(place: str, arm_after: str, is_lasting: bool, skips_trial: bool) -> None:
    """Install an :class:`Injector` in all threads. With ``skips_trial``, a new job counts as one that has run long."""
    if skips_trial:
        from rdzv_launcher.rules import accidents

        assert accidents.TRIAL_SECONDS > 0  # fails if the constant has been renamed
        accidents.TRIAL_SECONDS = 0

    injector = Injector(place, arm_after, is_lasting)
    threading.setprofile(injector)
    sys.setprofile(injector)


if __name__ == "sitecustomize" and ORDER in os.environ:
    install(**json.loads(os.environ.pop(ORDER)))  # the workers must not inherit the order
