"""A change in torch's private parts does no harm, or is named."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from rdzv_core.kit import store_tls
from rdzv_launcher.private_torch import assumptions

pytestmark = pytest.mark.needs_torch

NOTICED = {
    "_monitor_workers>_look": "how the agent watches its workers",
    "_start_workers>_begin": "when the agent starts its workers",
    "role_info/>roles/": "how agents exchange their roles",
    r"base_global_rank,\s+global_world_size,>global_world_size,base_global_rank,": "how agents exchange their roles",
    r"signal\.signal\(.*>pass": "the agent's signal handler",
    "terminal_state>last_state": "the agent's exit barrier",
    r"result.=.agent\.run\(\)>agent.run()": "how the launcher ends",
    r"rdzv_handler\.shutdown>rdzv_handler.close": "how the launcher ends",
    r"\brun_id\b>job_id": "how the launcher generates a run id",
    "_remaining_restarts>_left": "how the agent watches its workers how workers learn of restarts",
    "subprocess_handlers>children": "the processes of the workers",
    "_pcontext>_processes": "where workers record their errors",
    "stderrs>error_logs": "where the stderr of workers goes",
}
HARMLESS = r"\b_rendezvous\b>_meet _invoke_run>_loop run_result>seen _terminate_process_handler>_on_signal"


def python(changes: str, *words: str | Path, **more: str) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join(filter(None, [str(Path(__file__).with_name("changed")), os.getenv("PYTHONPATH")]))
    more |= {"PYTHONPATH": path, "TORCH_CHANGES": changes, "RES_OPTIONS": "timeout:1 attempts:1"}
    return subprocess.run([sys.executable, *words], env=os.environ | more, capture_output=True, text=True, timeout=110)


@pytest.fixture(scope="module")
def endpoint():
    with RedisServer() as server:
        yield f"redis://{server.endpoint}"


def torchrun(changes: str, endpoint: str, program: str, **more: str) -> subprocess.CompletedProcess[str]:
    where = (
        "--rdzv-backend=redis",
        f"--rdzv-endpoint={endpoint}",
    )
    more.setdefault("PET_RDZV_ID", os.urandom(4).hex())
    return python(changes, "-m", "torch.distributed.run", *where, "--no-python", sys.executable, "-c", program, **more)


def test_each_holds_for_this_torch():
    assert not [assumption.subject for assumption in assumptions.ALL if not assumption.check()]


def test_changes_of_the_tcp_store_are_noticed(monkeypatch):
    monkeypatch.setattr(store_tls, "_COUNT_KEYS", store_tls._COUNT_KEYS[:5] + b"\x0dping")  # answered by four bytes
    monkeypatch.setattr(store_tls, "torch_has_tls", lambda: False)
    monkeypatch.setattr("torch.__version__", type(assumptions._version())("2.16.0"))
    assert [one.subject for one in assumptions.ALL if not replace(one).holds] == [
        "the TLS of TCPStore",
        "the connections of TCPStore",
    ]


@pytest.mark.parametrize(
    ("name", "subject"),
    [
        ("signal_handling._set_worker_signal_handlers", "the signal handlers of DataLoader"),
        ("fetch._MapDatasetFetcher", "how DataLoader makes a batch"),
    ],
)
def test_changes_of_the_data_loader_are_noticed(monkeypatch, name, subject):
    monkeypatch.delattr(f"torch.utils.data._utils.{name}")
    assert [one.subject for one in assumptions.AT_START if not replace(one).holds] == [subject]


def test_a_torchrun_that_has_moved_is_noticed(monkeypatch):
    monkeypatch.setattr("torch.distributed.run.main", lambda: None)
    (changed,) = [one for one in map(replace, assumptions.AT_START) if not one.holds]
    assert "Option 'fail_when_drained' cannot work" in changed.refusals({"fail_when_drained": True})[0]


@pytest.mark.before_release
@pytest.mark.slow
def test_each_change_of_the_launcher_is_noticed():
    program = """if True:
        import os, sys, torch
        from rdzv_launcher.private_torch.assumptions import AT_START
        for os.environ["TORCH_CHANGES"] in sys.argv[1:]:
            if not os.fork():
                print(*(assumption.subject for assumption in AT_START if not assumption.holds), flush=True)
                os._exit(0)
            os.wait()
    """
    assert python("", "-c", program, *NOTICED).stdout.splitlines() == [*NOTICED.values()]


@pytest.mark.before_release
@pytest.mark.slow
def test_a_hang_and_a_failure_are_noticed_whatever_the_agent_calls_its_methods(endpoint):
    program = """if True:
        import os, sys, time
        from rdzv_core import worker
        if os.environ["RDZV_ROUND"] != "1":
            sys.exit(7)
        worker.progress(1)
        worker.progress(2)
        time.sleep(100)
    """

    log = torchrun(HARMLESS, endpoint, program, RDZV_STALL_TIMEOUT="1").stderr

    assert "rank 0 exited with status 7; no restart was left" in log
    assert "does not recognize" not in log


@pytest.mark.slow
def test_an_option_that_cannot_work_is_refused(endpoint):
    ended = torchrun("_monitor_workers>_look", endpoint, "print('trains')", RDZV_LEAVE_NOTICE="30")
    assert (ended.returncode, ended.stdout) == (1, "")
    assert "Option 'leave_notice' cannot work" in ended.stderr


@pytest.mark.slow
def test_without_such_options_a_job_runs_with_warnings(endpoint):
    ended = torchrun("_monitor_workers>_look role_info/>roles/ terminal_state>last_state", endpoint, "print('trains')")
    assert (ended.returncode, ended.stdout) == (0, "trains\n")
    assert ended.stderr.count("WARNING rdzv-core does not recognize") == 3


@pytest.mark.before_release
def test_the_doctor_names_what_has_changed(endpoint):
    doctor = Path(sys.executable).with_name("rdzv"), "doctor", f"--endpoint={endpoint}"
    ended = python("_monitor_workers>_look stderrs>error_logs", *doctor, RDZV_LEAVE_NOTICE="30")
    assert ended.returncode == 1
    assert "failure  torch       Option 'leave_notice' cannot work" in ended.stdout
    assert "warning  torch       rdzv-core does not recognize where the stderr of workers goes" in ended.stdout


@pytest.mark.exhaustive
def test_a_finished_launcher_learns_of_a_failed_job_with_a_changed_torch(endpoint):
    def status(program: str) -> int:
        changes = "_monitor_workers>_look terminal_state>last_state exit_barrier_timeout:.*300>exit_barrier_timeout=1"
        return torchrun(changes, endpoint, program, PET_NNODES="2", PET_RDZV_ID="fails-late").returncode

    with ThreadPoolExecutor() as nodes:
        assert [*nodes.map(status, ["pass", "import time; time.sleep(3); 1 / 0"])] == [1, 1]
