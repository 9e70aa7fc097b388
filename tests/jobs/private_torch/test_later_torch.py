"""Each part of torch that we replace may change. The job then works, or we name the part.

A function is renamed, gets an optional parameter, or is called by keyword. An attribute is only renamed.
"""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.jobs.launcher import python_path, wait_for_exit
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow]

CHANGED = Path(__file__).with_name("changed")


class Use(NamedTuple):
    """What is run on the changed torch: torchrun, or the script ``changed/probe.py``."""

    words: tuple[str, ...]
    shows: str = "works"
    status: int = 0
    variables: tuple[tuple[str, str], ...] = ()
    is_probe: bool = False


ON_OURS = ("--rdzv-backend=folder", "--rdzv-endpoint={folder}/store", "--rdzv-id=job", "--local-addr=127.0.0.1")
ON_TORCHS = ("--master-addr=127.0.0.1", "--master-port=0")
SHELL = ("--no-python", "sh", "-c")
OVERRIDE_VARIABLES = (("RDZV_OVERRIDE", "{folder}/store"), ("RDZV_MAX_RESTARTS", "1"))

DOCTOR = Use((), is_probe=True)
LOADER = Use(("load",), is_probe=True)
COUNTED = Use(("count",), shows="counted 3", is_probe=True)
NOT_COUNTED = Use(("count",), shows="counted 2", is_probe=True)
JOB = Use((*ON_OURS, *SHELL, "echo works"))
TORCHS_JOB = Use((*ON_TORCHS, *SHELL, "echo works"))
OVERRIDDEN = Use((*ON_TORCHS, *SHELL, "echo in round $RDZV_ROUND."), "in round 1.", variables=OVERRIDE_VARIABLES)
NOT_OVERRIDDEN = OVERRIDDEN._replace(shows="in round .")
WARM = Use((*ON_OURS, "--rdzv-conf=warm_workers=true", "{folder}/train.py"))
COLD = WARM._replace(shows="start cold: this torch starts them in an unknown way")
RELATIVE_LOGS = Use((*ON_OURS, "--log-dir={relative}", *SHELL, "echo works in $TORCHELASTIC_ERROR_FILE"), "works in /")
# Only our wrapper of torch's signal handler gives this status.
TERMINATED = Use(
    (*ON_OURS, "--rdzv-conf=fail_when_drained=true", *SHELL, "echo works; kill $PPID; exec sleep 100"), status=143
)


def renamed(name: str) -> str:
    return rf"\b{name}\b>{name}_2"


def called(name: str, arguments: str, new_arguments: str) -> str:
    """Change the calls of a function. A change has no spaces, so a dot stands for each in ``arguments``."""
    return rf"(?<!def\s)\b{name}\({arguments}\)>{name}({new_arguments})"


def with_parameter(name: str) -> str:
    return rf"(def\s{name}\([^)]*?),?\s*\)>\1,later=None)"


def extended(name: str, arguments: str) -> str:
    """Give a function an optional parameter, and pass it in the calls that have these ``arguments``."""
    passed = rf"(?<!def\s)\b({name}\({arguments})\)>\1,later=1)" if arguments else called(name, "", "later=1")
    return f"{with_parameter(name)} {passed}"


def by_keyword(name: str, keyword: str, argument: str) -> str:
    return called(name, argument, f"{keyword}={argument}")


GROUP = "self._worker_group"
CLOSE = "death_sig=death_sig,.timeout=timeout"
HANDLER = "_terminate_process_handler"
INSTALL = f"sig,.{HANDLER}"
PARSER = "parse_rendezvous_endpoint"
PARSED = "endpoint,.default_port=-1"
SET_HANDLERS = "_set_worker_signal_handlers"
WAIT = r"store\.wait\(\[last_member_key\]\)"

# The function is native, so a lambda takes its place in the module.
NATIVE_WITH_PARAMETER = rf"(_SIGCHLD_handler_set.=.False)>\1;{SET_HANDLERS}=lambda*,later=None:None"
NATIVE_RENAMED = rf"(\n\s+{SET_HANDLERS}),>\1\tas\tset_handlers, \.{SET_HANDLERS}>.set_handlers"

MONITOR = "how the agent watches its workers"
PROCESSES = "the processes of the workers"
REGISTRY = "the registry of handlers"
POPEN = "how a worker's process is started"
SPEC = "the fields of WorkerSpec"
BATCHES = "how DataLoader makes a batch"
CALLS = "the calls of CUDA graphs, send and recv"

# Each row has a change of torch, what is run on it, and the parts that the warnings name.
TABLE = {
    "_monitor_workers: renamed": (renamed("_monitor_workers"), DOCTOR, [MONITOR]),
    "_monitor_workers: parameter": (extended("_monitor_workers", GROUP), JOB, []),
    "_monitor_workers: keyword": (by_keyword("_monitor_workers", "worker_group", GROUP), JOB, []),
    "_remaining_restarts: renamed": (
        renamed("_remaining_restarts"),
        DOCTOR,
        [MONITOR, "how workers learn of restarts"],
    ),
    "_close: renamed": (renamed("_close"), DOCTOR, [PROCESSES]),
    "_close: parameter": (extended("_close", CLOSE), JOB, []),
    "_close: by position, as torch has keywords": (called("_close", CLOSE, "death_sig,timeout"), JOB, []),
    "_close: a parameter in front": (r"(def\s_close\(self),>\1,later,", DOCTOR, [PROCESSES]),
    "_start_workers: renamed": (renamed("_start_workers"), DOCTOR, ["when the agent starts its workers"]),
    "_start_workers: parameter": (extended("_start_workers", "worker_group"), JOB, []),
    "_start_workers: keyword": (by_keyword("_start_workers", "worker_group", "worker_group"), JOB, []),
    "signal handler: renamed": (renamed(HANDLER), TERMINATED, []),
    "signal handler: parameter": (
        f"{with_parameter(HANDLER)} "
        + called("signal", INSTALL, f"sig,__import__('functools').partial({HANDLER},later=1)"),
        TERMINATED,
        [],
    ),
    "signal handler: keyword": (
        called("signal", INSTALL, rf"sig,lambda*given:{HANDLER}(signum=given[0],frame=given[1])"),
        DOCTOR,
        ["the agent's signal handler"],
    ),
    "signal: renamed": (r"\nimport\ssignal\n>\nimport\tsignal\tas\tsignals\n \bsignal(?=[.,])>signals", JOB, []),
    "signal: keyword": (called("signal", INSTALL, f"signalnum=sig,handler={HANDLER}"), JOB, []),
    "store: keys of the roles renamed": ("role_info/>roles/", DOCTOR, ["how agents exchange their roles"]),
    "store: keys of the barrier renamed": (renamed("terminal_state"), DOCTOR, ["the agent's exit barrier"]),
    "store: keyword": (rf"{WAIT}>store.wait(keys=[last_member_key])", JOB, []),
    "store: parameter": (r"(store\.add\(num_members_key,.1)\)>\1,later=1)", JOB, []),
    "store: the barrier waits with get": (rf"{WAIT}>store.get(last_member_key)", JOB, []),
    "entrypoint: renamed": (renamed("entrypoint"), DOCTOR, [SPEC]),
    "master_addr: renamed": (renamed("master_addr"), DOCTOR, [SPEC]),
    "master_port: renamed": (renamed("master_port"), DOCTOR, [SPEC]),
    "max_restarts: renamed": (renamed("max_restarts"), DOCTOR, [SPEC]),
    "reify: renamed": (renamed("reify"), RELATIVE_LOGS._replace(shows="works"), []),
    "reify: parameter": (extended("reify", "envs"), RELATIVE_LOGS, []),
    "reify: keyword": (by_keyword("reify", "envs", "envs"), RELATIVE_LOGS, []),
    "_popen: renamed": (renamed("_popen"), DOCTOR, [POPEN]),
    "_popen: parameter": (extended("_popen", "args_str,.env_vars"), COLD, []),
    "_popen: parameter, for the doctor": (with_parameter("_popen"), DOCTOR, [POPEN]),
    "_popen: keyword": (called("_popen", "args_str,.env_vars", "args=args_str,env=env_vars"), WARM, []),
    "create_handler: renamed": (renamed("create_handler"), NOT_OVERRIDDEN, [REGISTRY]),
    "create_handler: renamed, without the override": (renamed("create_handler"), TORCHS_JOB, []),
    "create_handler: renamed, for the doctor": (renamed("create_handler"), DOCTOR, [REGISTRY]),
    "create_handler: no longer called": (
        r"handler_registry\.create_handler>handler_registry._registry[params.backend]",
        NOT_OVERRIDDEN,
        [REGISTRY],
    ),
    "create_handler: parameter": (extended("create_handler", "params"), TORCHS_JOB, []),
    "create_handler: keyword": (by_keyword("create_handler", "params", "params"), OVERRIDDEN, []),
    "parser: renamed": (renamed(PARSER), OVERRIDDEN, []),
    "parser: parameter": (extended(PARSER, PARSED), TORCHS_JOB, []),
    "parser: keyword": (called(PARSER, PARSED, "endpoint=endpoint,default_port=-1"), TORCHS_JOB, []),
    "__next__: renamed with its class": (renamed("_BaseDataLoaderIter"), LOADER, [BATCHES]),
    "__next__: parameter, by keyword": (extended("__next__", ""), LOADER, []),
    "fetch: renamed": (r"\bfetch\(>fetch_2(", LOADER, [BATCHES]),
    "fetch: parameter": (extended("fetch", "index"), LOADER, []),
    "fetch: keyword": (by_keyword("fetch", "possibly_batched_index", "index"), LOADER, []),
    "loader's signals: renamed": (NATIVE_RENAMED, LOADER, ["the signal handlers of DataLoader"]),
    "loader's signals: parameter, by keyword": (
        f"{NATIVE_WITH_PARAMETER} {called(SET_HANDLERS, '', 'later=1')}",
        LOADER,
        [],
    ),
    "replay: renamed": (renamed("replay"), NOT_COUNTED, [CALLS]),
    "replay: parameter": (extended("replay", "None"), COUNTED, []),
    "replay: keyword": (by_keyword("replay", "stream", "None"), COUNTED, []),
    "send: renamed": (r"\bsend\(>send_2(", NOT_COUNTED, [CALLS]),
    "send: parameter": (extended("send", "None"), COUNTED, []),
    "send: keyword": (by_keyword("send", "tensors", "None"), COUNTED, []),
    "recv: renamed": (r"\brecv\(>recv_2(", NOT_COUNTED, [CALLS]),
    "recv: parameter": (extended("recv", "None"), COUNTED, []),
    "recv: keyword": (by_keyword("recv", "tensors", "None"), COUNTED, []),
}


IN_CI = (
    "_monitor_workers: keyword",
    "_close: parameter",
    "_close: a parameter in front",
    "store: the barrier waits with get",
    "create_handler: renamed",
    "create_handler: parameter",
    "loader's signals: parameter, by keyword",
    "replay: renamed",
)
"""One row for each kind of repair. The others run before a release."""


@pytest.mark.parametrize("row", [*IN_CI, *(before_release(row) for row in TABLE if row not in IN_CI)])
def test_a_change_does_no_harm_or_is_named(row, fork_server, tmp_path):
    changes, use, parts = TABLE[row]
    (tmp_path / "train.py").write_text("print('works')")
    variables = {name: value.format(folder=tmp_path) for name, value in use.variables}
    variables |= {
        "PYTHONPATH": python_path(CHANGED),
        "TORCH_CHANGES": changes,
        "TORCH_CHANGES_MADE": str(tmp_path / "made"),
        "RES_OPTIONS": "timeout:1 attempts:1",
    }
    words = [word.format(folder=tmp_path, relative=os.path.relpath(tmp_path)) for word in use.words]
    script = CHANGED / "probe.py" if use.is_probe else ""

    process = fork_server.start(words, os.environ | variables, tmp_path / "log", script)
    try:
        status = wait_for_exit(process, tmp_path / "log")
    finally:
        process.send_signal(signal.SIGKILL)

    log = (tmp_path / "log").read_text()
    assert set((tmp_path / "made").read_text().split()) == set(changes.split()), "a change has not found its text"
    assert (status, use.shows in log) == (use.status, True), log
    assert "Traceback" not in log
    assert re.findall("does not recognize (.*) in torch", log) == parts, log
