"""How a handler is made, and what it says of itself."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from datetime import timedelta
from importlib.metadata import version

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryRegister, MemoryStore
from rdzv_testing.suite import Waiting, eventually

from rdzv_core import DynamicRendezvousHandler, create_handler, open_handler
from rdzv_core.api import RendezvousParameters, RendezvousTimeout
from rdzv_core.endpoint import Endpoint, parse_endpoint
from rdzv_core.errors import RendezvousError
from rdzv_core.kit.register_coordination import RegisterCoordination
from rdzv_core.options import Option, OptionError
from rdzv_engine.node.base.reporter import LENGTH, Reporter
from rdzv_engine.runtime.clock import Clock
from rdzv_engine.wire import decode_record
from tests.engine.runtime.handlers import RUN, SOON, Stores


@pytest.fixture
def backend() -> MemoryBackend:
    return MemoryBackend(MemoryStore(), RUN)


def parameters(**config: object) -> RendezvousParameters:
    return RendezvousParameters("memory", "", RUN, 1, 2, None, **config)


def test_the_settings_have_the_callers_timeout_unless_an_option_changes_it(backend: MemoryBackend):
    timeout = RendezvousTimeout(join=timedelta(seconds=7))
    same, changed = (
        DynamicRendezvousHandler.from_backend(RUN, None, backend, 1, 2, timeout=timeout, options=options).settings
        for options in ({}, {"join_timeout": 9})
    )
    assert same.timeout is timeout
    assert changed.timeout.join == timedelta(seconds=9)


def test_a_handler_shows_its_settings(backend: MemoryBackend):
    handler = DynamicRendezvousHandler.from_backend(
        RUN, None, backend, 2, 4, "host-a", RendezvousTimeout(join=timedelta(seconds=7)), 1.5, 4
    )

    assert (handler.get_backend(), handler.get_run_id()) == ("memory", RUN)
    settings = handler.settings
    assert (settings.run_id, settings.min_nodes, settings.max_nodes) == (RUN, 2, 4)
    assert settings.timeout.join == timedelta(seconds=7)
    assert settings.keep_alive_interval == timedelta(seconds=1.5)
    assert settings.keep_alive_max_attempt == 4

    assert handler.options["join_timeout"] == 7
    assert handler.options["leave_timeout"] == 3.5, "half of the join timeout"
    assert handler.options["scale_up_delay"] == 6, "one TTL"


def test_each_handler_has_a_unique_node_id(backend: MemoryBackend):
    handlers = [DynamicRendezvousHandler.from_backend(RUN, None, backend, 1, 1, "host-a") for _ in range(3)]
    assert len({handler.node_id for handler in handlers}) == 3
    assert all(len(handler.node_id) == 12 for handler in handlers)


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (("", None, 1, 1), "The run id must be a non-empty string."),
        ((RUN, None, 0, 1), "The minimum number of nodes (0) must be greater than zero."),
        ((RUN, None, 2, 1), "must be greater than or equal to the minimum number of nodes (2)"),
    ],
)
def test_invalid_arguments_are_refused_when_the_handler_is_created(backend: MemoryBackend, arguments, sentence: str):
    run_id, store, low, high = arguments
    with pytest.raises(ValueError, match=r".") as refused:
        DynamicRendezvousHandler.from_backend(run_id, store, backend, low, high, "host-a")
    assert sentence in str(refused.value)


def test_unknown_option_is_rejected_with_the_closest_name(backend: MemoryBackend):
    with pytest.raises(OptionError, match="last_call_timeout"):
        DynamicRendezvousHandler.from_backend(RUN, None, backend, 1, 1, options={"last_cal_timeout": 3})


def test_register_only_backend_is_wrapped_in_the_coordination_adapter(backend: MemoryBackend):
    register = MemoryRegister(MemoryStore(), RUN)
    handler = DynamicRendezvousHandler.from_backend(RUN, None, register, 1, 1, "host-a", stores=Stores())
    assert isinstance(handler.backend, RegisterCoordination)
    handler = DynamicRendezvousHandler.from_backend(RUN, None, backend, 1, 1, "host-a", stores=Stores())
    assert handler.backend is backend


def test_a_creator_reads_the_options_and_warns_of_likely_mistakes(backend: MemoryBackend, caplog):
    caplog.set_level(logging.INFO, "rdzv_core")

    handler = create_handler(
        None, backend, parameters(last_call_timeout="900", join_timeout=900, keep_alive_interval="2")
    )

    assert handler.options["join_timeout"] == 900
    assert handler.settings.keep_alive_interval == timedelta(seconds=2)

    ours = [r for r in caplog.records if r.name == "rdzv_core.dynamic"]
    (doubt,) = [r.getMessage() for r in ours if r.levelno == logging.WARNING]
    assert doubt.startswith("run 'job-7': last_call_timeout (900 s) is not below join_timeout (900 s)")
    (told,) = [r.getMessage() for r in ours if r.levelno == logging.INFO]
    assert told == (
        f"rdzv-core {version('rdzv-core')}: run 'job-7', backend 'memory', join_timeout=900 s (config), "
        "last_call_timeout=900 s (config), "
        "keep_alive_interval=2 s (config)."
    )


def test_backend_options_go_to_the_backend_and_not_to_the_handler(backend: MemoryBackend):
    colour = Option(name="colour", kind="text", default="red", sentence="Of the store.")
    seen = []

    handler = open_handler(
        parameters(colour="blue"), lambda options: (seen.append(dict(options)) or backend, None), options=(colour,)
    )
    assert "colour" not in handler.options
    assert seen == [{"colour": "blue"}]

    with pytest.raises(OptionError, match="colour"):
        create_handler(None, backend, parameters(colour="blue"))

    backend.options = (colour,)
    assert "colour" not in create_handler(None, backend, parameters(colour="blue")).options


def test_the_local_address_is_found_by_the_endpoint():
    store = MemoryStore()
    endpoint: Endpoint = parse_endpoint("127.0.0.7:6379", default_port=6379)

    for where, given, expected in (
        (endpoint, None, "127.0.0.1"),
        (endpoint, "node-7.example", "node-7.example"),
        (None, "node-7.example", "node-7.example"),
    ):
        params = RendezvousParameters("memory", "", RUN, 2, 2, given)
        handler = create_handler(None, MemoryBackend(store, RUN), params, endpoint=where)
        look = MemoryBackend(store, RUN)

        joining = Waiting(handler.next_rendezvous)
        eventually("it is announced", lambda look=look: look.roster().records, within=SOON)
        (entry,) = look.roster().records
        assert decode_record(entry.record).addr == expected

        handler.leave("the test is over")
        with suppress(RendezvousError):
            joining.result(within=SOON)


def test_an_endpoint_that_no_other_machine_can_reach_gives_a_warning(backend: MemoryBackend, caplog):
    endpoint: Endpoint = parse_endpoint("", default_port=6379, allow_empty=True)
    create_handler(None, backend, RendezvousParameters("memory", "", RUN, 1, 1), endpoint=endpoint)
    create_handler(None, backend, RendezvousParameters("memory", "", RUN, 1, 2, "10.0.0.7"), endpoint=endpoint)
    assert "on this machine" not in caplog.text
    create_handler(None, backend, RendezvousParameters("memory", "", RUN, 1, 2), endpoint=endpoint)
    assert "the endpoint 'localhost:6379' is on this machine, so nodes on other machines cannot find" in caplog.text
    assert "use an endpoint that all nodes can reach" in caplog.text


def test_timeouts_given_as_options_appear_in_the_settings(backend: MemoryBackend):
    handler = DynamicRendezvousHandler.from_backend(
        RUN, None, backend, 1, 1, "host-a", options={"join_timeout": 5, "heartbeat_timeout": 2}, stores=Stores()
    )
    timeout = handler.settings.timeout
    assert (timeout.join, timeout.heartbeat) == (timedelta(seconds=5), timedelta(seconds=2))


# --- the story ------------------------------------------------------------------------------------------------


class CountingClock(Clock):
    time = 0

    def wall(self) -> str:
        self.time += 1
        return f"{self.time} o'clock"


@pytest.fixture
def reporter() -> Reporter:
    return Reporter(CountingClock(), lambda _: None, run_id=RUN, node_id="a", backend="memory")


def test_recent_log_collapses_consecutive_duplicates(reporter: Reporter):
    for sentence in ("waits", "waits", "goes", "waits"):
        reporter.note(sentence)
    assert reporter.story == ("  1 o'clock  waits", "  2 o'clock  goes", "  3 o'clock  waits")


def test_recent_log_keeps_only_the_latest_lines(reporter: Reporter):
    for number in range(3 * LENGTH):
        reporter.note(str(number))
    assert len(reporter.story) == LENGTH
    assert reporter.story[-1].endswith(f"  {3 * LENGTH - 1}")


@pytest.mark.parametrize("node_id", ["a", "Pod_7.b-1f", ".cut-1f", "-cut-1f", "n" * 64])
def test_a_backend_may_choose_the_node_id(backend: MemoryBackend, node_id: str):
    assert open_handler(parameters(), lambda _: (backend, None), node_id=node_id).node_id == node_id


@pytest.mark.parametrize("node_id", ["", "team/pod", "größe", "pod 7", "pod\n", "n" * 65])
def test_a_wrong_node_id_is_refused(backend: MemoryBackend, node_id: str):
    with pytest.raises(ValueError, match=r"'memory' chose the node id .* 1 to 64 ASCII letters") as caught:
        open_handler(parameters(), lambda _: (backend, None), node_id=node_id)
    assert repr(node_id) in str(caught.value)


SRUN = {"SLURM_JOB_ID": "41", "SLURM_NODEID": "1", "SLURM_STEP_NUM_NODES": "4", "SLURM_STEP_NUM_TASKS": "4"}


@pytest.mark.parametrize(
    ("run_id", "max_nodes", "variables", "placement"),
    [
        pytest.param("slurm-41", 4, {}, "hint", id="one srun"),
        pytest.param("41", 4, {}, "hint", id="the id of the job"),
        pytest.param("slurm-41", 3, {}, "hint", id="a spare"),
        pytest.param("slurm-41", 4, {"RDZV_PLACEMENT": "natural"}, "natural", id="the user's choice"),
        pytest.param("shared", 4, {}, "natural", id="several jobs"),
        pytest.param("41", 4, {"SLURM_ARRAY_JOB_ID": "41", "SLURM_ARRAY_TASK_ID": "2"}, "natural", id="a whole array"),
        pytest.param("slurm-41", 8, {}, "natural", id="several sruns"),
        pytest.param("slurm-41", 4, {"SLURM_STEP_NUM_TASKS": "8"}, "natural", id="two launchers per host"),
        pytest.param("slurm-41", 4, {"SLURM_STEP_NUM_NODES": "", "SLURM_STEP_NUM_TASKS": ""}, "natural", id="no srun"),
    ],
)
def test_slurm_orders_the_ranks_unless_its_numbers_may_repeat(monkeypatch, run_id, max_nodes, variables, placement):
    monkeypatch.setattr(os, "environ", SRUN | variables)
    asked = RendezvousParameters("memory", "", run_id, 1, max_nodes)
    options = create_handler(None, MemoryBackend(MemoryStore(), run_id), asked).options
    assert (options["placement"], options["rank_hint"]) == (placement, 1)
