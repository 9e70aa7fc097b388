"""The default hooks, which show why a worker has crashed. ``worker/site/sitecustomize.py`` imports this module.

Each Python worker runs it, and a healthy one must not notice. So it imports only built-in modules until it has
something to record. That is why it lies outside the package ``worker``, whose import takes much longer.
"""

import atexit
import os
import sys

TYPE_CHECKING = False  # importing typing would take longer than all the rest
if TYPE_CHECKING:
    from types import TracebackType

# A worker that skips sitecustomize passes this variable on to its children. Only the worker has the launcher as parent.
_is_worker = f"launcher={os.getppid()}" in os.environ.get("_RDZV_SITE", "").split()
_worker_pid = os.getpid() if _is_worker else None
_previous_hook = sys.excepthook
_path_at_start = sys.path.copy()


def _install_hooks() -> None:
    """Record the exception that ends this process."""
    # Libraries such as exceptiongroup compare these two, and change their output if the program has a hook.
    if _previous_hook is sys.__excepthook__:
        sys.__excepthook__ = _record_and_print
    sys.excepthook = _record_and_print
    atexit.register(_record_quietly)  # the program may replace our hook, as rich does


def _record_and_print(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """This is no closure, because a program may pickle an object that remembers ``sys.excepthook``."""
    _record_quietly()
    _previous_hook(kind, error, trace)


def _record() -> None:
    """Write the uncaught exception that ends this worker to a file, so that the launcher can show it."""
    if os.getpid() != _worker_pid:  # a fork or a child
        return

    # Skip a KeyboardInterrupt: Python ends itself with SIGINT after it, but the import below can make it exit with 1.
    error = getattr(sys, "last_value", None)
    if error is None or isinstance(error, KeyboardInterrupt):
        return

    # A file beside the script, such as tokenize.py, must not run in the place of a module of Python.
    path_of_program = sys.path
    sys.path = [*_path_at_start, *path_of_program]
    try:
        from rdzv_launcher.worker.evidence import record_for_display

        record_for_display()
    finally:
        sys.path = path_of_program


def _record_quietly() -> None:
    """A fault of ours must change neither the worker's output nor its exit status."""
    try:  # noqa: SIM105 - contextlib takes milliseconds to import
        _record()
    except Exception:  # noqa: S110
        pass


# The import installs them, because a standby would wait for its round at a call in sitecustomize.
if _is_worker:
    _install_hooks()
