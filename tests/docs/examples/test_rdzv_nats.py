"""The example on NATS, installed as a stranger would: it keeps the laws on a real server, and runs a real job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from rdzv_testing.conformance import Waiting, eventually

from examples.rdzv_nats import test_laws
from examples.rdzv_nats.test_laws import NatsBackDoor, NatsServer
from rdzv_core import RendezvousConnectionError, RendezvousStateError
from rdzv_core.endpoint import parse_endpoint
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job
from tests.jobs.scenarios import replace_a_killed_node

EXAMPLE = Path(__file__).parents[3] / "examples" / "rdzv_nats"


@pytest.fixture(scope="module")
def server() -> Iterator[NatsServer]:
    with NatsServer("--jetstream") as server:
        yield server


@pytest.fixture(scope="session")
def site(install: Callable[[str], Path]) -> Path:
    return install("rdzv_nats")


@pytest.fixture
def rdzv_nats(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(EXAMPLE))
    return import_module("rdzv_nats")


@pytest.mark.before_release
class TestNats(test_laws.TestNats):
    @pytest.fixture(autouse=True)
    def _installed(self, site, monkeypatch):
        monkeypatch.syspath_prepend(str(site))


@pytest.fixture
def connect(rdzv_nats: ModuleType) -> Iterator[Callable[[str], Any]]:
    """Make backends, and close them at the end."""
    made = []

    def connect_to(endpoint: str) -> Any:
        made.append(rdzv_nats.NatsBackend(parse_endpoint(endpoint, default_port=4222, schemes=("nats",)), "run"))
        return made[-1]

    yield connect_to
    for backend in made:
        backend.close()


def test_a_restart_of_the_server_ends_waits_and_keeps_the_register(connect):
    with NatsServer("--jetstream") as server:
        backend = connect(server.endpoint)
        _, token, _ = backend.set_state(b"state")
        waiting = Waiting(lambda: backend.wait_state(token, 100.0))
        assert waiting.blocks()
        server.kill()
        with pytest.raises(RendezvousConnectionError):
            waiting.result(within=50)
        server.start()

        def read() -> Any:
            with suppress(RendezvousConnectionError):  # the first call may still use the old connection
                return backend.get_state()

        assert eventually("the register is back", read)[0] == b"state"


def test_a_wrong_password_is_a_permanent_error_that_does_not_show_it(connect):
    with NatsServer("--jetstream", "--user", "ann", "--pass", "right") as server:
        assert connect(f"nats://ann:right@{server.endpoint}").get_state() is None
        with pytest.raises(RendezvousConnectionError, match="Authorization Violation") as caught:
            connect(f"nats://ann:wr0ng@{server.endpoint}").get_state()
        assert caught.value.permanent
        assert "wr0ng" not in str(caught.value)


def test_a_server_without_jetstream_is_an_error_that_says_what_to_do(connect):
    with NatsServer() as server, pytest.raises(RendezvousConnectionError, match="run with --jetstream"):
        connect(server.endpoint).get_state()


def test_the_stream_of_an_administrator_is_used(connect):
    with NatsServer("--jetstream") as server:
        settings = {"subjects": ["rdzv.>"], "max_msgs_per_subject": 1, "allow_msg_ttl": True, "max_bytes": 10**8}
        NatsBackDoor(server, None, []).do(lambda js: js.add_stream(name="rdzv", **settings))
        assert connect(server.endpoint).set_state(b"state")[2]


def test_what_another_program_has_written_is_a_state_error(connect, server):
    backend = connect(server.endpoint)
    backend.get_state()  # makes the stream
    back_door = NatsBackDoor(server, None, [])
    back_door.do(lambda js: js.publish(f"{back_door.subject('run')}.run.register", b"\xc1"))
    with pytest.raises(
        RendezvousStateError, match=r"'run.register' of run 'run' cannot be read: .* Another program wrote it"
    ):
        backend.get_state()
    back_door.wipe("run")


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(240)
def test_a_killed_node_is_replaced_and_the_job_ends_well(site, server, tmp_path):
    with ForkServer() as fork_server, ExitStack() as stack:

        def make(nnodes: str, **settings: Any) -> Job:
            job = Job(
                folder=tmp_path / "job",
                backend="nats",
                endpoint=server.endpoint,
                nnodes=nnodes,
                fork_server=fork_server,
                environment={"PYTHONPATH": str(site)},
                **settings,
            )
            return stack.enter_context(job)

        replace_a_killed_node(make, tmp_path / "end", max_restarts=3)
