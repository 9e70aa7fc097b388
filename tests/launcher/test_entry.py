"""How the entry point builds the handler."""

from __future__ import annotations

import gc
import importlib.util
import logging
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore
from rdzv_testing.suite import Waiting, eventually

from rdzv_core import errors
from rdzv_core.endpoint import parse_endpoint
from rdzv_core.events import JoinGivenUp
from rdzv_core.options import OptionError
from rdzv_engine.runtime.handler import DynamicRendezvousHandler
from tests.engine.runtime.handlers import SOON, Stores

if importlib.util.find_spec("torch") is not None:
    from torch.distributed.elastic import events as torch_events
    from torch.distributed.elastic.events import NodeState, RdzvEvent
    from torch.distributed.elastic.events import handlers as torch_recorders
    from torch.distributed.elastic.rendezvous import RendezvousParameters as TorchParameters
    from torch.distributed.elastic.rendezvous import api as torch_api

    from rdzv_launcher import building, entry
    from rdzv_launcher.handler import TorchrunHandler
    from rdzv_launcher.launch.arguments import choose_endpoint
    from rdzv_launcher.private_torch import torch_errors as failures
    from rdzv_launcher.recorder import TorchRecorder

pytestmark = [pytest.mark.needs_torch, pytest.mark.usefixtures("no_thread_stays")]

ROOT = Path(__file__).parents[2]


class OneBackend:
    """Stands in for the registry."""

    def __init__(self, endpoint: str | None = None) -> None:
        self.endpoint = endpoint
        self.asked: list[Any] = []

    def create_handler(self, params: Any) -> Any:
        self.asked.append(params)
        where = None if self.endpoint is None else parse_endpoint(self.endpoint, default_port=6379)
        return DynamicRendezvousHandler.from_backend(
            params.run_id,
            None,
            MemoryBackend(MemoryStore(), params.run_id),
            params.min_nodes,
            params.max_nodes,
            "host-a",
            options=params.config,
            endpoint=where,
            stores=Stores(),
        )


def ask(
    monkeypatch: pytest.MonkeyPatch, registry: Any, run_id: str = "job-7", endpoint: str = "", **config: Any
) -> Any:
    monkeypatch.setattr(building, "rendezvous_handler_registry", registry)
    monkeypatch.setattr(building, "make_log_visible", lambda: None)
    params = TorchParameters("redis", endpoint, run_id, 1, 2, "127.0.0.2", **config)
    return entry.create_handler_for_torchrun(params, "redis")


@pytest.mark.parametrize("is_torchrun", [True, False])
def test_entry_point_pauses_gc_and_freezes_it_only_under_torchrun(monkeypatch: pytest.MonkeyPatch, is_torchrun: bool):
    seen = []
    monkeypatch.setattr(building, "build_handler", lambda *_: seen.append(gc.isenabled()))
    monkeypatch.setattr("rdzv_launcher.private_torch.agent.is_under_torchrun", lambda: is_torchrun)
    monkeypatch.setattr(gc, "freeze", lambda: seen.append("frozen"))
    entry.create_handler_for_torchrun(None, "redis")
    assert seen == [False, *["frozen"] * is_torchrun]
    assert gc.isenabled()


def test_entry_point_passes_torchs_parameters_to_the_backend(monkeypatch: pytest.MonkeyPatch):
    registry = OneBackend()
    handler = ask(monkeypatch, registry, endpoint="  h:1 ", timeout=900)
    (params,) = registry.asked
    assert (params.backend, params.endpoint, params.run_id) == ("redis", "h:1", "job-7")
    assert (params.min_nodes, params.max_nodes, params.local_addr) == (1, 2, "127.0.0.2")
    assert params.config == {"timeout": 900}
    assert isinstance(handler, TorchrunHandler)
    assert handler.get_backend() == "redis"


def test_a_backend_that_cannot_be_created_raises_torchs_class(monkeypatch: pytest.MonkeyPatch):
    class Broken:
        def create_handler(self, params: Any) -> Any:
            raise errors.RendezvousConnectionError("python-etcd is not installed.")

    with pytest.raises(torch_api.RendezvousConnectionError, match=r"^python-etcd is not installed"):
        ask(monkeypatch, Broken())


def test_a_wrong_argument_ends_torchrun_without_a_trace(monkeypatch: pytest.MonkeyPatch, capsys):
    class Mistaken:
        def create_handler(self, params: Any) -> Any:
            raise ValueError("Option 'ssl_ca_certs': there is no file 'ca.pem' on this node.")

    with pytest.raises(OptionError) as caught:
        ask(monkeypatch, Mistaken())
    failures._print_error(caught.type, caught.value, caught.tb)
    said = "rdzv_core.options.OptionError: Option 'ssl_ca_certs': there is no file 'ca.pem' on this node.\n"
    assert capsys.readouterr().err == said


def test_torchrun_backend_name_can_alias_a_registry_backend(monkeypatch: pytest.MonkeyPatch):
    registry = OneBackend()
    monkeypatch.setattr(building, "rendezvous_handler_registry", registry)
    params = TorchParameters("rdzv-c10d", "", "job-7", 1, 1)
    handler = entry.create_handler_for_torchrun(params, "rdzv-c10d", backend="c10d")
    assert registry.asked[0].backend == "c10d"
    assert handler.get_backend() == "rdzv-c10d"


@pytest.mark.parametrize("endpoint", [None, "db.example:6379", "10.0.0.7"])
def test_the_run_id_none_is_refused_on_a_shared_store(monkeypatch: pytest.MonkeyPatch, endpoint: str | None):
    with pytest.raises(ValueError, match="torchrun's default without --rdzv-id") as refused:
        ask(monkeypatch, OneBackend(endpoint), "none")
    assert "Give all nodes of this job the same --rdzv-id" in str(refused.value)
    assert "PET_RDZV_ID" in str(refused.value)
    assert "--rdzv-conf=allow_default_run_id=true" in str(refused.value)


@pytest.mark.parametrize(
    ("endpoint", "run_id", "config"),
    [
        ("127.0.0.1:6379", "none", {}),
        ("localhost", "none", {}),
        ("db.example", "none", {"allow_default_run_id": "true"}),
        ("db.example", "None", {}),
        ("db.example", "job-7", {}),
    ],
)
def test_run_id_is_accepted_if_explicit_local_or_allowed_by_option(
    monkeypatch: pytest.MonkeyPatch, endpoint: str, run_id: str, config: dict
):
    assert ask(monkeypatch, OneBackend(endpoint), run_id, **config).get_run_id() == run_id


ARRAY = {"SLURM_JOB_ID": "44", "SLURM_ARRAY_JOB_ID": "41", "SLURM_ARRAY_TASK_ID": "0"}


@pytest.mark.parametrize(
    ("given", "variables", "chosen"),
    [
        ("none", {"SLURM_JOB_ID": "41", "SLURM_RESTART_COUNT": "2"}, "slurm-41"),
        ("none", {**ARRAY, "SLURM_CLUSTER_NAME": "north"}, "slurm-north-41_0"),
        ("none", {**ARRAY, "RDZV_ALLOW_DEFAULT_RUN_ID": "true"}, "none"),
        ("none", {"SLURM_CLUSTER_NAME": "north"}, "none"),
        ("job-7", ARRAY, "job-7"),
    ],
)
def test_slurm_gives_the_run_id_if_the_user_does_not(monkeypatch, given: str, variables: dict, chosen: str):
    monkeypatch.setattr(os, "environ", dict(variables))
    assert ask(monkeypatch, OneBackend("localhost"), given).get_run_id() == chosen


@pytest.mark.parametrize(
    ("given", "variable", "backend", "chosen"),
    [
        ("", ' "redis://h:1"\n', "redis", "redis://h:1"),
        ("mine:2", "redis://h:1", "redis", "mine:2"),
        ("", "h:1", "etcd-v3", "h:1"),
        ("", "https://h:1", "etcd-v2", "https://h:1"),
        ("", "c10d://h:1", "c10d", "c10d://h:1"),
        ("", "nats://h:1", "nats", "nats://h:1"),
        ("", "redis://h:1", "c10d", ""),
    ],
)
def test_rdzv_endpoint_stands_in_for_a_missing_endpoint(monkeypatch, caplog, given, variable, backend, chosen):
    monkeypatch.setenv("RDZV_ENDPOINT", variable)
    assert choose_endpoint(given, backend) == chosen
    assert ("RDZV_ENDPOINT is not used" in caplog.text) == (not chosen)


def test_a_handler_that_is_not_ours_is_handed_on_as_it_is(monkeypatch: pytest.MonkeyPatch):
    class Registry:
        def create_handler(self, params: Any) -> str:
            return "a stranger's handler"

    assert ask(monkeypatch, Registry(), "none") == "a stranger's handler"


def test_events_reach_the_log(monkeypatch: pytest.MonkeyPatch, caplog):
    caplog.set_level(logging.INFO, "rdzv_core")
    handler = ask(monkeypatch, OneBackend())
    joining = Waiting(handler.next_rendezvous)
    eventually("it says that it joins", lambda: "joins run 'job-7'" in caplog.text, within=SOON)
    handler.shutdown()
    with pytest.raises(torch_api.RendezvousClosedError):
        joining.result(within=SOON)
    assert "leaves the run" in caplog.text


def as_the_launcher_calls(call: Callable[[], Any], max_restarts: int) -> None:
    """Let torch's launcher make the call where it creates its handler, and stop it there."""
    from torch.distributed.launcher.api import LaunchConfig, launch_agent

    def create(_: Any) -> None:
        call()
        raise InterruptedError

    with (
        mock.patch("torch.distributed.elastic.rendezvous.registry.get_rendezvous_handler", create),
        mock.patch.dict(os.environ),
        pytest.raises(InterruptedError),
    ):
        launch_agent(LaunchConfig(1, 2, 1, run_id="job-7", max_restarts=max_restarts), "true", [])


def test_an_option_that_needs_the_agent_is_refused_if_a_launcher_has_none(monkeypatch: pytest.MonkeyPatch):
    handler = ask(monkeypatch, OneBackend(), stall_timeout=5)
    with pytest.raises(ValueError, match="Option 'stall_timeout' cannot work"):
        as_the_launcher_calls(handler.next_rendezvous, 0)


def test_an_elastic_job_without_restarts_is_warned_of_crashes(monkeypatch: pytest.MonkeyPatch, caplog):
    make = lambda: ask(monkeypatch, OneBackend())  # noqa: E731
    make()
    as_the_launcher_calls(make, 1)
    assert "--max-restarts" not in caplog.text
    as_the_launcher_calls(make, 0)
    assert "Run 'job-7' may lose nodes (--nnodes=1:2), but --max-restarts is 0" in caplog.text


def test_a_job_is_warned_if_its_restarts_end_before_a_bad_node_is_found(monkeypatch: pytest.MonkeyPatch, caplog):
    for restarts in (2, 3):
        as_the_launcher_calls(lambda: ask(monkeypatch, OneBackend(), max_node_failures=3), restarts)
    assert re.findall(r"--max-restarts=(\d) ends the job before max_node_failures=3", caplog.text) == ["2"]


def test_events_reach_torchs_recorder_if_it_has_a_handler(monkeypatch: pytest.MonkeyPatch):
    heard: list[Any] = []

    class Collector(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            heard.append(RdzvEvent.deserialize(record.getMessage()))

    handler = ask(monkeypatch, OneBackend(), last_call_timeout=0.1)
    handler._handler.next_rendezvous()
    assert not heard
    collector = Collector()
    monkeypatch.setitem(torch_recorders._log_handlers, "dynamic_rendezvous", collector)
    monkeypatch.setattr(torch_events, "_events_loggers", {})
    handler._handler.next_rendezvous()
    handler._handler.end("success", "all is done")
    about = {"run_id": "job-7", "node_id": "n1", "backend": "memory"}
    TorchRecorder()(JoinGivenUp(**about, error="RendezvousTimeoutError", reason="", waited=1.0))
    logging.getLogger("torchelastic-events-dynamic_rendezvous").removeHandler(collector)
    told = {event.name: event for event in heard}
    done = told["rdzv_core:round_completed"]
    assert (done.run_id, done.hostname, done.pid, done.rank) == ("job-7", "host-a", os.getpid(), 0)
    assert done.node_state is NodeState.RUNNING
    assert done.message.startswith("Round 2 begins")
    assert told["rdzv_core:node_joining"].node_state is NodeState.INIT
    assert told["rdzv_core:run_closed"].node_state is NodeState.SUCCEEDED
    assert told["rdzv_core:join_given_up"].node_state is NodeState.FAILED


def log_of(program: str, **environ: str) -> str:
    """What a program writes to stderr in a process where nobody has set up logging."""
    ended = subprocess.run(
        [sys.executable, "-c", f"import logging\nfrom rdzv_launcher.building import make_log_visible\n{program}"],
        cwd=ROOT,
        env={k: v for k, v in os.environ.items() if k != "LOGLEVEL"} | environ,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return ended.stderr


SPEAK = "make_log_visible(); make_log_visible(); logging.getLogger('rdzv_core.dynamic').info('hello')"


def test_our_lines_are_seen_if_nobody_has_configured_logging():
    (line,) = log_of(SPEAK).splitlines()
    assert line.startswith("[rdzv] ")
    assert line.endswith(" INFO hello")


@pytest.mark.parametrize(
    ("level", "seen"), [("WARNING\r", False), ("debug", True), ("nonsense", True), ("Level 7", True)]
)
def test_loglevel_variable_sets_the_log_level(level: str, seen: bool):
    assert ("hello" in log_of(SPEAK, LOGLEVEL=level)) is seen


def test_a_program_keeps_its_own_logging_configuration():
    assert log_of("logging.basicConfig(level='INFO', format='mine: %(message)s')\n" + SPEAK) == "mine: hello\n"
    assert log_of("logging.basicConfig(level='ERROR')\n" + SPEAK) == ""
