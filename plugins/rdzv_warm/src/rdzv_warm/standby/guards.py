"""Stops a standby before the first thing that must happen in a round.

That is a line of the script after its leading imports, a use of the round's variables, or a call that ``effects``
or ``calls`` does not allow.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial, wraps
from importlib.machinery import FileFinder
from itertools import takewhile
from opcode import opname
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, TypeVar

from rdzv_warm.channel import is_of_the_round
from rdzv_warm.standby import compiler, effects
from rdzv_warm.standby.calls import Calls
from rdzv_warm.standby.environment import PrivateCopy, WatchedName
from rdzv_warm.standby.leading import imported_packages, lines_that_wait
from rdzv_warm.standby.listings import NameTest, find_name_test, find_private_copy
from rdzv_warm.standby.sources import find_hidden_module, is_own, own_files
from rdzv_warm.standby.waiting import WORKER_API, Standby

Result = TypeVar("Result")

_COPY_FOR_A_COMMAND = frozenset({"ctypes.util", "platform"})
"""They copy the environment only to ask a program about this machine."""

_DOTENV = "dotenv.main"
"""Copies the environment, to expand the variables that its file names."""

_READ_FOR_THE_USER = ("importlib.metadata", _DOTENV)
"""The user's code may call these modules. Their reads count as those of a library."""

_WRITES_BYTECODE = ("importlib._bootstrap_external", "_frozen_importlib_external")
"""Two names of one module. It replaces a file in ``__pycache__`` at once, without a lock."""


class Guards:
    """Watches what the program does, until ``standby`` has become the worker."""

    def __init__(self, standby: Standby) -> None:
        self._standby, self._sources, self._round = standby, standby.sources, standby.round
        self._lock = threading.RLock()
        self._is_judging = False
        """What the guards do themselves is not watched."""
        self._lines_that_wait: set[int] | None = None
        self._own_calls: dict[str, Calls] = {}
        """By file."""
        self._not_traced: set[str] = set()
        self._last_error = ""
        self._variables_read: set[str] = set()

    def install(self) -> None:
        """Begin to watch."""
        if sys.gettrace() is not None:
            self._standby.decline("a debugger or coverage traces the program")
        self._watch_environment()
        self._watch_searches()
        for module, name in effects.FUNCTIONS:
            self._watch_function(module, name)
        self._standby.undo.callback(setattr, sys, "gettrace", sys.gettrace)
        sys.gettrace = self._hide_trace  # libraries would take it for a debugger: dotenv then reads another file
        sys.settrace(self._trace_call)
        self._standby.undo.callback(sys.settrace, None)
        # An audit hook cannot be removed. This one turns into a built-in function that does nothing.
        hook: Any = partial(self._audit)
        self._standby.undo.callback(hook.__setstate__, ({}.get, (), None, None))
        sys.addaudithook(hook)

    def _guard(self, judge: Callable[..., str | None], *arguments: Any) -> None:
        """Wait for the round if ``judge`` returns where the program is."""
        where = self._unwatched(judge, *arguments)
        if where is None:
            return
        if compiler.is_wanted() and threading.current_thread() is threading.main_thread() and not _is_importing_torch():
            if setting := self._unwatched(compiler.find_setting, own_files()):
                where += f", without torch._dynamo, since the program may set {setting}"
            else:
                self._preload_compiler()
        self._unwatched(self._standby.wait, where)

    def _unwatched(self, work: Callable[..., Result], *arguments: Any) -> Result | None:
        with self._lock:  # other threads stop here while one waits
            if self._is_judging or self._standby.is_worker:
                return None
            self._is_judging = True
            try:
                return work(*arguments)
            except BaseException as error:  # the program must not get it, even after SIGINT: it might go on
                self._standby.decline(f"its standby has failed ({error!r})")
            finally:
                self._is_judging = False

    def _preload_compiler(self) -> None:
        self._variables_read.clear()
        try:
            compiler.preload()
        except Exception as error:  # half of it stays imported, and may make the program's own import fail
            self._unwatched(self._standby.decline, f"its standby cannot import torch._dynamo ({error!r:.200})")
        else:
            compiler.warn_of_changes(self._variables_read)

    # --- the lines of the script, and of the user's own modules ------------------------------------------

    def _hide_trace(self, gettrace: Callable[[], Any] = sys.gettrace) -> Any:
        return None if gettrace() == self._trace_call else gettrace()

    def _trace_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        file = frame.f_code.co_filename
        if file in self._not_traced:
            return None
        if _module(frame) == "__main__" and self._lines_that_wait is None:
            self._guard(self._read_script, file)
            return self._trace_script
        if file not in self._own_calls:
            self._guard(self._read_module, frame)
        return self._trace_module if file in self._own_calls else None

    def _read_module(self, frame: FrameType) -> str | None:
        file, origin = frame.f_code.co_filename, frame.f_globals.get("__file__")
        if file.startswith("<") or not isinstance(origin, str) or not is_own(_module(frame), origin):
            self._not_traced.add(file)
            return None
        try:
            self._sources.note_own(file)
            tree = ast.parse(Path(file).read_bytes())
        except (OSError, SyntaxError, ValueError):
            return f"{origin}, whose source cannot be read"
        self._sources.note_own(file, imported_packages(tree, in_functions=False))
        self._own_calls[file] = Calls(tree)
        return None

    def _trace_module(self, frame: FrameType, event: str, _argument: object) -> Any:
        if event == "line":
            self._guard(self._judge_line, frame)
        return self._trace_module if not self._standby.is_worker else self._stop_tracing(frame)

    def _judge_line(self, frame: FrameType) -> str | None:
        callee = self._own_calls[frame.f_code.co_filename].find_doubt(frame)
        return callee and f"{_place(frame)}, which calls {callee}"

    def _stop_tracing(self, frame: FrameType) -> Any:
        if sys.gettrace() == self._trace_call:  # another thread has waited
            sys.settrace(None)
        frame.f_trace = None

    def _read_script(self, file: str) -> None:
        if hidden := find_hidden_module():
            self._standby.decline(f"{hidden} has the name of a module of Python")
        source = Path(file).read_bytes()
        self._lines_that_wait = lines_that_wait(source)
        self._sources.note_own(file, imported_packages(ast.parse(source), in_functions=True))

    def _trace_script(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "exception":
            self._last_error = repr(argument[1])[:200]
        elif event == "return" and not opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN"):
            self._guard(self._standby.decline, f"an import of its standby has failed: {self._last_error}")
        elif event == "return" or frame.f_lineno in (self._lines_that_wait or ()):
            self._guard(_place, frame)
        return self._trace_script if not self._standby.is_worker else self._stop_tracing(frame)

    # --- the environment ---------------------------------------------------------------------------------

    def _watch_environment(self) -> None:
        plain = type(os.environ)

        def watched(method: str) -> Callable[..., Any]:
            def call(environ: object, *arguments: Any) -> Any:
                if method == "__getitem__" and type(arguments[0]) is WatchedName and arguments[0].is_being_copied():
                    return ""
                self._guard(self._judge_variable, *arguments[:1])
                return getattr(plain, method)(environ, *arguments)

            return call

        names = ("__getitem__", "__setitem__", "__delitem__", "__repr__", "__reduce_ex__", "values")
        methods = {name: watched(name) for name in names}
        methods["__iter__"] = lambda environ: iter(self._list_names(environ, plain))
        methods["__len__"] = lambda environ: len(self._list_names(environ, plain))
        methods["keys"] = lambda environ: self._keys(environ, plain)
        methods["items"] = lambda environ: self._items(environ, plain)
        guarded = type(plain.__name__, (plain,), methods)
        for environ in (os.environ, os.environb):
            environ.__class__ = guarded
            self._standby.undo.callback(setattr, environ, "__class__", plain)

    def _judge_variable(self, name: object = None) -> str | None:
        if isinstance(name, str | bytes):
            variable = str(os.fsdecode(name))
            self._variables_read.add(variable)
            if not is_of_the_round(variable) or _module(_actor()) == WORKER_API:
                return None
            return f"{_place(_caller())}, which uses {variable}"
        return f"{_place(_caller())}, which reads the whole environment"

    def _list_names(self, environ: Any, plain: Any) -> list[Any]:
        """Those of the round come first: a loop that reads or deletes each variable waits before it has begun."""

        def list_ahead() -> list[Any]:
            self._round.note_listing(_place(_caller()))
            return [*(_as_key(name, environ) for name in self._round.names), *plain.__iter__(environ)]

        return self._unwatched(list_ahead) or list(plain.__iter__(environ))

    def _keys(self, environ: Any, plain: Any) -> Any:
        """``dict()`` and ``update()`` also call ``keys()``, and then read each value."""
        frame = _caller()
        if _module(frame) in (*_COPY_FOR_A_COMMAND, _DOTENV):
            return list(plain.__iter__(environ))
        if environ is os.environ and (names := self._unwatched(self._list_for_copy, frame, plain)):
            return names
        if "keys" not in frame.f_code.co_names:  # it would wait at the first value, but rely on the names by then
            self._guard(self._judge_variable)
        return plain.keys(environ)

    def _list_for_copy(self, frame: FrameType, plain: Any) -> list[str] | None:
        if not (variable := find_private_copy(frame, os.environ)):
            return None
        self._round.note_listing(_place(frame))
        copy = PrivateCopy(frame, variable, self._round, partial(self._guard, _place_of_use, frame))
        return [*copy.names, *plain.__iter__(os.environ)]

    def _items(self, environ: Any, plain: Any) -> Any:
        if test := self._unwatched(find_name_test, _caller(), environ):
            return self._tested_items(environ, plain, test)
        self._guard(self._judge_variable)
        return plain.items(environ)

    def _tested_items(self, environ: Any, plain: Any, test: NameTest) -> Iterator[tuple[Any, Any]]:
        """Leave out the items of the round if the loop would skip them all."""
        self._guard(self._judge_test, environ, test)
        for name in plain.__iter__(environ):
            yield name, environ[name]

    def _judge_test(self, environ: Any, test: NameTest) -> str | None:
        loop = _caller()
        may_use = test.bind(loop)
        if any(may_use(_as_key(name, environ)) for name in self._round.names):
            return self._judge_variable()
        self._round.note_listing(_place(loop), lambda name: may_use(_as_key(name, environ)))
        return None

    # --- files, processes and the network ----------------------------------------------------------------

    def _watch_function(self, module: ModuleType, name: str) -> None:
        plain, event = getattr(module, name), f"{module.__name__}.{name}"

        @wraps(plain)
        def watched(*arguments: Any, **options: Any) -> Any:
            if not self._standby.is_worker:
                self._audit(event, (*arguments, *options.values()))
            return plain(*arguments, **options)

        setattr(module, name, staticmethod(watched))  # a class may keep it, as it may a built-in function
        self._standby.undo.callback(setattr, module, name, plain)
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if plain in functions:
                functions.add(getattr(module, name))

    def _watch_searches(self) -> None:
        """``importlib.import_module()`` and ``find_spec()`` raise no audit event."""
        plain = FileFinder.find_spec

        def find_spec(finder: FileFinder, module: str, *arguments: Any, **options: Any) -> Any:
            self._sources.note_search(finder.path, module)
            return plain(finder, module, *arguments, **options)

        FileFinder.find_spec = find_spec  # type: ignore[assignment]
        self._standby.undo.callback(setattr, FileFinder, "find_spec", plain)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in effects.EVENTS:
            # A thread that looks for a module holds the import lock. It stops only if an import hook changes a file.
            frame = _actor()
            if frame is None and effects.is_change(event, arguments) and _module(_caller()) not in _WRITES_BYTECODE:
                frame = _caller()
            if frame:
                self._guard(self._judge_event, frame, event, arguments)
        elif event in ("exec", "import"):
            self._guard(self._note_code, event, arguments)

    def _note_code(self, event: str, arguments: tuple[Any, ...]) -> str | None:
        file = getattr(arguments[0], "co_filename", None) if event == "exec" else arguments[1]
        if file and not file.startswith("<"):
            self._sources.note_file(file)
        if event != "import":
            return None
        if file and is_own(arguments[0], file):  # the event has a file only for an extension module
            return f"{file}, which is native code of the program"
        self._sources.note_import(arguments[0])
        self._standby.pause()
        return None

    def _judge_event(self, frame: FrameType, event: str, arguments: tuple[Any, ...]) -> str | None:
        caller = next(outer for outer in _frames() if _module(outer) != __name__)
        actor = _reader_for_the_user(frame) or frame
        if event == "open" and _module(caller) == _DOTENV:
            self._sources.note_own(arguments[0])
            if _may_need_round(arguments[0]):
                return f"{_place(frame)}, which loads {arguments[0]}: it may use a variable of the round"
        if effects.may_run_ahead(event, arguments, self._sources, actor=actor, caller=caller):
            return None
        return f"{_place(frame)}, which calls {event}"


def _frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _caller() -> FrameType:
    """Return the innermost frame that uses ``os`` or ``os.environ``."""
    between = (__name__, "os", "collections.abc", "_collections_abc")
    return next(frame for frame in _frames() if _module(frame) not in between)


def _actor() -> FrameType | None:
    """Return the frame of the innermost module that is being imported, or else of the function that a thread runs.

    None while Python looks for a module.
    """
    outermost = None
    for frame in _frames():
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return None
        if frame.f_code.co_name == "<module>" and not frame.f_code.co_filename.startswith("<"):
            return frame
        if _module(frame) != "threading":
            outermost = frame
    return None if threading.current_thread() is threading.main_thread() else outermost


def _as_key(name: str, environ: Any) -> Any:
    """Return a name as ``os.environ`` or ``os.environb`` has it."""
    return environ.decodekey(os.fsencode(name))


def _place_of_use(frame: FrameType, variable: str) -> str:
    return f"{_place(frame)}, which uses {variable}"


def _may_need_round(dotenv: str) -> bool:
    """A pipe can be read only once."""
    if not os.path.isfile(dotenv) or not os.access(dotenv, os.R_OK):
        return True
    return any(map(is_of_the_round, re.findall(r"\w+", os.fsdecode(Path(dotenv).read_bytes()))))


def _reader_for_the_user(actor: FrameType) -> FrameType | None:
    """Return a frame of :data:`_READ_FOR_THE_USER` that ``actor`` has called."""
    called = takewhile(lambda frame: frame is not actor, _frames())
    return next((frame for frame in called if _module(frame) in _READ_FOR_THE_USER), None)


def _is_importing_torch() -> bool:
    return any(frame.f_code.co_name == "<module>" and _module(frame).split(".")[0] == "torch" for frame in _frames())


def _module(frame: FrameType | None) -> str:
    return str(frame and frame.f_globals.get("__name__"))


def _place(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
