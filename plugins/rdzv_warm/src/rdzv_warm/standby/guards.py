"""Stops a standby before the first thing that must happen in a round.

That is a line of the script after its leading imports, a use of the round's variables, or a call that ``effects``
or ``calls`` does not allow.

Each ``_judge`` method returns where the program is if it must wait for the round, and otherwise None.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import threading
from collections.abc import Callable
from functools import partial, wraps
from importlib.machinery import FileFinder
from itertools import takewhile
from opcode import opname
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from rdzv_warm import guesses
from rdzv_warm.channel import is_of_the_round
from rdzv_warm.standby import compiler, effects
from rdzv_warm.standby.calls import Calls
from rdzv_warm.standby.environ_guard import EnvironGuard
from rdzv_warm.standby.frames import (
    find_caller,
    find_direct_caller,
    find_importing_frame,
    is_importing_torch,
    module_of,
    place_of,
    stack,
)
from rdzv_warm.standby.leading import imported_packages, lines_that_wait
from rdzv_warm.standby.ownership import is_own, own_files
from rdzv_warm.standby.references import find_references
from rdzv_warm.standby.sources import find_hidden_module
from rdzv_warm.standby.waiting import Standby

_WRITES_BYTECODE = ("importlib._bootstrap_external", "_frozen_importlib_external")
"""Two names of one module. It replaces a file in ``__pycache__`` at once, without a lock."""


class Guards:
    """Watches a standby, a program that was started early, until it becomes the worker. Stops it where it must wait."""

    def __init__(self, standby: Standby) -> None:
        self._standby = standby
        self._sources = standby.sources
        # It watches ``os.environ``, and waits for the round through these two methods.
        self._environ = EnvironGuard(standby, self._guard, self._unwatched)
        self._lock = threading.RLock()
        self._is_judging = False
        """True while the guards' own code runs. Its calls are not watched."""
        self._lines_that_wait: set[int] | None = None
        """The lines of the script that must not run before the round; None until the script begins."""
        self._own_calls: dict[str, Calls] = {}
        """For each of the user's own files, what its lines call."""
        self._not_traced: set[str] = set()
        """The files that are known not to be the user's own."""
        self._last_error = ""
        """The latest exception in the script."""

    def install(self) -> None:
        """Begin to watch."""
        if sys.gettrace() is not None:  # there can be only one tracer
            self._standby.decline("a debugger or coverage traces the program")

        self._environ.install()
        self._watch_searches()
        self._watch_functions()
        self._watch_lines()
        self._watch_audit_events()

    def _watch_lines(self) -> None:
        self._standby.undo.callback(setattr, sys, "gettrace", sys.gettrace)
        sys.gettrace = self._hide_trace  # libraries would take it for a debugger: dotenv then reads another file
        sys.settrace(self._trace_call)
        self._standby.undo.callback(sys.settrace, None)

    def _watch_audit_events(self) -> None:
        # An audit hook cannot be removed. So we install a partial, and later use __setstate__() to make it call the
        # get() of an empty dictionary. That takes the same two arguments, and does nothing.
        hook: Any = partial(self._audit)
        self._standby.undo.callback(hook.__setstate__, ({}.get, (), None, None))
        sys.addaudithook(hook)

    def _guard(self, judge: Callable[..., str | None], *arguments: Any) -> None:
        """Let ``judge(*arguments)`` decide whether the program may go on. If not, block until the round begins.

        ``judge`` returns None to let it go on, or else a text for the log that says where the program is.
        """
        where = self._unwatched(judge, *arguments)
        if where is None:
            return

        # Use the wait to import torch's compiler. That needs a torch whose own import is complete.
        is_main_thread = threading.current_thread() is threading.main_thread()
        may_preload = compiler.is_wanted() and is_main_thread
        if may_preload and not is_importing_torch():
            # The compiler reads its variables when it is imported. So leave it out if the program may set one later.
            if setting := self._unwatched(compiler.find_setting, own_files()):
                where += f", without torch._dynamo, since the program may set {setting}"
            else:
                self._preload_compiler()
        self._unwatched(self._standby.wait, where)

    def _unwatched[Result](self, work: Callable[..., Result], *arguments: Any) -> Result | None:
        """Call ``work`` without watching what it does. If it raises, tell the launcher and exit.

        Return None without calling it inside another such call, as when our own code opens a file, or if this process
        is the worker by now.
        """
        with self._lock:  # while one thread waits for the round, all others stop here
            if self._is_judging or self._standby.is_worker:
                return None
            self._is_judging = True
            try:
                return work(*arguments)
            except BaseException as error:
                # Exit, even for a KeyboardInterrupt. The program might catch the error, and run on before its round.
                self._standby.decline(f"its standby has failed ({error!r})")
            finally:
                self._is_judging = False

    def _preload_compiler(self) -> None:
        """Import ``torch._dynamo`` while there is time, so that the worker need not. If that fails, exit."""
        self._environ.variables_read.clear()  # to learn which ones this import reads
        try:
            compiler.preload()
        except Exception as error:  # half of it stays imported, and may make the program's own import fail
            self._unwatched(self._standby.decline, f"its standby cannot import torch._dynamo ({error!r:.200})")
        else:
            compiler.warn_of_changes(self._environ.variables_read)

    # --- the lines of the script, and of the user's own modules ------------------------------------------

    def _hide_trace(self, gettrace: Callable[[], Any] = sys.gettrace) -> Any:
        return None if gettrace() == self._trace_call else gettrace()

    def _trace_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        """For ``sys.settrace``: return the function that checks each line of a new frame before it runs.

        The script has one, and the user's own modules another; their source is read at first sight. Libraries get none,
        so they run at full speed.
        """
        file = frame.f_code.co_filename
        if file in self._not_traced:
            return None
        if module_of(frame) == "__main__" and self._lines_that_wait is None:
            self._guard(self._read_script, file)
            return self._trace_script
        if file not in self._own_calls:
            self._guard(self._read_module, frame)
        return self._trace_module if file in self._own_calls else None

    def _read_module(self, frame: FrameType) -> str | None:
        """Prepare to trace the file of a frame, if it is one of the user's own modules."""
        file = frame.f_code.co_filename
        origin = frame.f_globals.get("__file__")
        is_generated = file.startswith("<")  # frozen into Python, or the text of an exec()
        if is_generated or not isinstance(origin, str) or not is_own(module_of(frame), origin):
            self._not_traced.add(file)
            return None

        try:
            self._sources.note_own(file)  # note its version before the read, so that an edit in between is noticed
            tree = ast.parse(Path(file).read_bytes())
        except OSError, SyntaxError, ValueError:
            return f"{origin}, whose source cannot be read"  # so its lines cannot be judged, and it must wait
        packages = imported_packages(tree, in_functions=False)
        self._sources.note_own(file, packages)  # this second call only adds what the file imports
        self._own_calls[file] = Calls(tree)  # finds, for a line that is about to run, a call that must wait
        return None

    def _trace_module(self, frame: FrameType, event: str, _argument: object) -> Any:
        if event == "line":
            self._guard(self._judge_line, frame)
        return self._stop_tracing(frame) if self._standby.is_worker else self._trace_module

    def _judge_line(self, frame: FrameType) -> str | None:
        callee = self._own_calls[frame.f_code.co_filename].find_unsafe_call(frame)
        return f"{place_of(frame)}, which calls {callee}" if callee else None

    def _stop_tracing(self, frame: FrameType) -> Any:
        if sys.gettrace() == self._trace_call:  # another thread has waited
            sys.settrace(None)
        frame.f_trace = None

    def _read_script(self, file: str) -> None:
        if hidden := find_hidden_module():  # a cold worker would import that file instead
            self._standby.decline(f"{hidden} has the name of a module of Python")
        source = Path(file).read_bytes()
        self._lines_that_wait = lines_that_wait(source)
        self._sources.note_own(file, imported_packages(ast.parse(source), in_functions=True))

    def _trace_script(self, frame: FrameType, event: str, argument: Any) -> Any:
        """Trace the script, and wait for the round at the first line that must not run early, or at its end.

        If an exception ends the script before that, tell the launcher and exit.
        """
        if event == "exception":  # the script may still catch it
            self._last_error = repr(argument[1])[:200]
        elif event == "return" and _is_left_by_exception(frame):
            self._guard(self._standby.decline, f"an import of its standby has failed: {self._last_error}")
        elif event == "return" or frame.f_lineno in (self._lines_that_wait or ()):
            # A script that has only imports waits at its end.
            self._guard(place_of, frame)
        return self._stop_tracing(frame) if self._standby.is_worker else self._trace_script

    # --- files, processes and the network ----------------------------------------------------------------

    def _watch_functions(self) -> None:
        """Replace the functions that raise no audit event, such as ``os.stat()``, under each name that they have."""
        wrappers = {getattr(module, name): self._wrap(module, name) for module, name in effects.FUNCTIONS}
        for owner, name, function in find_references(wrappers):
            self._standby.undo.callback(setattr, owner, name, vars(owner)[name])
            setattr(owner, name, wrappers[function])

    def _wrap(self, module: ModuleType, name: str) -> Callable[..., Any]:
        """Return a wrapper of a function, which treats each call as an audit event."""
        plain = getattr(module, name)
        event = f"{module.__name__}.{name}"

        @wraps(plain)
        def watched(*arguments: Any, **options: Any) -> Any:
            if not self._standby.is_worker:
                self._audit(event, (*arguments, *options.values()))
            return plain(*arguments, **options)

        # A class may store the function as an attribute. Like a built-in function, it must not become a method then.
        wrapper = staticmethod(watched)

        # shutil and others look a function up in these sets, to learn what it can do. The wrapper must be found too.
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if plain in functions:
                functions.add(wrapper)
        return wrapper

    def _watch_searches(self) -> None:
        """Note in which folders Python looks for which modules, so that a module that comes or goes later is noticed.

        That needs a wrapper, because ``importlib.import_module()`` and ``find_spec()`` raise no audit event.
        """
        plain = FileFinder.find_spec

        def find_spec(finder: FileFinder, module: str, *arguments: Any, **options: Any) -> Any:
            self._sources.note_search(finder.path, module)
            return plain(finder, module, *arguments, **options)

        FileFinder.find_spec = find_spec  # type: ignore[assignment]
        self._standby.undo.callback(setattr, FileFinder, "find_spec", plain)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle one of Python's audit events: wait for the round if the action must not happen early.

        Also note the files of the code that runs, and exit at an uncaught exception.
        """
        if event in effects.EVENTS:
            if frame := _find_responsible_frame(event, arguments):
                self._guard(self._judge_event, frame, event, arguments)
        elif event == "exec":
            self._guard(self._note_code_file, getattr(arguments[0], "co_filename", None))
        elif event == "import":
            self._guard(self._judge_import, arguments[0], arguments[1])
        elif event == "sys.excepthook":
            # Exit now. The program's excepthook may wait for the round, and the worker would then die of an old error.
            error = arguments[2]
            self._guard(self._standby.decline, f"its standby has failed ({type(error).__name__})")

    def _note_code_file(self, file: str | None) -> None:
        if file and not file.startswith("<"):
            self._sources.note_file(file)

    def _judge_import(self, module: str, file: str | None) -> str | None:
        """The event has a file only for an extension module."""
        self._note_code_file(file)
        if file and is_own(module, file):  # no guard sees what it does
            return f"{file}, which is native code of the program"
        self._sources.note_import(module)
        self._standby.pause()
        return None

    def _judge_event(self, frame: FrameType, event: str, arguments: tuple[Any, ...]) -> str | None:
        """If the call behind an audit event must wait for the round, return where the program is; otherwise None.

        ``frame`` belongs to the module whose import has led to the call.
        """
        caller = find_direct_caller()
        # If that module reads through importlib.metadata or dotenv, apply the milder rules for libraries.
        importing_frame = _reader_for_the_user(frame) or frame

        if event == "open" and module_of(caller) == guesses.DOTENV:  # the library dotenv opens a .env file
            dotenv = arguments[0]
            self._sources.note_own(dotenv)  # watch it for edits, like the user's code
            # The library would expand the file without the round's variables. So wait if the file names one of them.
            if _may_need_round(dotenv):
                return f"{place_of(frame)}, which loads {dotenv}: it may use a variable of the round"

        if effects.may_run_ahead(event, arguments, self._sources, importing_frame=importing_frame, caller=caller):
            return None
        return f"{place_of(frame)}, which calls {event}"


def _find_responsible_frame(event: str, arguments: tuple[Any, ...]) -> FrameType | None:
    """Return the frame whose code counts as the cause of an audit event; None if the event may always happen.

    That is usually the module that is being imported, or else the function that a thread runs.
    """
    if importing_frame := find_importing_frame():
        return importing_frame

    # Python may be looking for a module, and then holds the import lock. So stop here only for a change to a file, as
    # by an import hook.
    if not effects.is_change(event, arguments):
        return None
    caller = find_caller()
    return None if module_of(caller) in _WRITES_BYTECODE else caller


def _is_left_by_exception(frame: FrameType) -> bool:
    """A tracer gets the event "return" then too. Only the last instruction tells the two apart."""
    instruction = opname[frame.f_code.co_code[frame.f_lasti]]
    return not instruction.startswith("RETURN")


def _may_need_round(dotenv: str) -> bool:
    """Whether a ``.env`` file names a variable of the round, or cannot be searched for one."""
    if not os.path.isfile(dotenv) or not os.access(dotenv, os.R_OK):  # a pipe can be read only once
        return True
    words = re.findall(r"\w+", os.fsdecode(Path(dotenv).read_bytes()))
    return any(map(is_of_the_round, words))


def _reader_for_the_user(importing_frame: FrameType) -> FrameType | None:
    """Return the frame of a module that ``importing_frame`` has called, and whose reads count as those of a library."""
    called = takewhile(lambda frame: frame is not importing_frame, stack())
    return next((frame for frame in called if module_of(frame) in guesses.READ_FOR_THE_USER), None)
