"""Gives the tests, the benchmarks and the demo the same start in any shell.

A process inherits signals, a umask and variables. Variables can name the user's own backend, scheduler job or proxy.
No list of such variables would be complete, so this module lists those that stay.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from collections.abc import Iterable
from fnmatch import fnmatchcase

KEPT = (
    *("HOME", "USER", "LOGNAME", "NO_COLOR"),
    # Where programs and libraries are.
    *("PATH", "PYTHONPATH", "PYTHONHOME", "LD_*", "DYLD_*", "OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE"),
    # How pip and uv reach their index.
    *("PIP_*", "UV_*", "NETRC", "SSL_CERT_*", "*_CA_BUNDLE", "XDG_CACHE_HOME", "XDG_CONFIG_*"),
    # The settings of the tests themselves.
    *("PYTEST_*", "COVERAGE_*", "COMPARE_*", "RDZV_ACCEPT", "RDZV_FUZZ_*", "RDZV_STORM_*", "RDZV_TEST_*"),
)
FIXED = {
    "CUDA_VISIBLE_DEVICES": "",  # the GPUs may belong to another job
    "KUBECONFIG": os.devnull,  # the default is the user's cluster
    "LANG": "C.UTF-8",
    "PYTHONUNBUFFERED": "1",  # logs are read while they grow, and a killed process flushes nothing
    "RES_OPTIONS": "timeout:1 attempts:1",  # a TCPStore asks DNS at each connect, and a lost answer costs 5 s
}
OF_GPUS = ("*_VISIBLE_DEVICES", "CUDA_*", "NVIDIA_*", "NCCL_*", "GLOO_*", "FI_*", "UCX_*")
"""What a program keeps if it uses the machine's GPUs and their network."""
HIDDEN_PROXY = "RDZV_TEST_PROXY_"
"""The prefix under which a proxy's variable stays, for :func:`proxies_for_installs`."""


def start_clean(*, keep: Iterable[str] = ()) -> None:
    """Reset what this process has inherited. Variables that match a pattern in ``keep`` stay as they are."""
    reset_signals()
    reset_environment(keep=keep)


def reset_environment(*, keep: Iterable[str] = ()) -> None:
    """Reset the variables and the umask."""
    patterns = (*KEPT, *keep)
    for name in {*os.environ, *FIXED}:
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            continue
        if name in FIXED:
            os.environ[name] = FIXED[name]
        elif name.lower().endswith("_proxy"):
            os.environ[HIDDEN_PROXY + name] = os.environ.pop(name)
        else:
            del os.environ[name]
    os.environ["PATH"] = _search_path()
    tempfile.tempdir = None  # it may have cached TMPDIR
    os.umask(0o022)


def _search_path() -> str:
    """Put our torchrun before the user's. Leave out closed folders: they turn "not found" into "permission denied"."""
    folders = dict.fromkeys([os.path.dirname(sys.executable), *os.get_exec_path()])
    return os.pathsep.join(folder for folder in folders if os.access(folder, os.X_OK))


def reset_signals() -> None:
    """Let all signals reach the programs that this process starts. ``nohup`` still protects the process itself."""
    # A new program inherits an ignored signal, but not a handler.
    handlers = {signal.SIGHUP: lambda *_: None, signal.SIGINT: signal.default_int_handler}
    for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}:  # Python itself ignores these two
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, handlers.get(number, signal.SIG_DFL))
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def proxies_for_installs() -> dict[str, str]:
    """Return the shell's proxy variables, for a test that downloads packages. They do not apply to loopback."""
    proxies = {
        name.removeprefix(HIDDEN_PROXY): os.environ[name] for name in os.environ if name.startswith(HIDDEN_PROXY)
    }
    direct = proxies.get("no_proxy") or proxies.get("NO_PROXY")
    if not proxies or direct == "*":
        return {}
    return proxies | dict.fromkeys(
        ("no_proxy", "NO_PROXY"), ",".join(filter(None, [direct, "localhost,127.0.0.1,::1"]))
    )
