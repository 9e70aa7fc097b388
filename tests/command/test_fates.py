"""What ``rdzv`` says of runs that end and of hosts that go, with real nodes on real servers."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest
from rdzv_testing.suite import Waiting, eventually

from rdzv_core.api import Observers, RendezvousParameters
from rdzv_core.command import main
from rdzv_core.errors import RendezvousDrainedError, RendezvousVetoError
from rdzv_core.registry import rendezvous_handler_registry as registry

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow]

NODE = """
import sys
from rdzv_core import RendezvousParameters, get_rendezvous_handler
handler = get_rendezvous_handler(RendezvousParameters(*sys.argv[1:], "job", 1, 1, "127.0.0.2", keep_alive_interval=1))
handler.next_rendezvous()
sys.stdin.read()
"""


@pytest.fixture
def backend(endpoint: str) -> str:
    return registry.backend_of(endpoint.partition("://")[0])


@pytest.fixture
def rdzv(endpoint: str, capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    def rdzv(*arguments: str) -> str:
        main(["--endpoint", f' "{endpoint}"\n', *arguments])
        return capsys.readouterr().out

    return rdzv


@pytest.fixture
def node(backend: str, endpoint: str) -> Iterator[Callable]:
    handlers = []

    def node(host: str, nodes: int = 1, **options: float):
        times = {"closed_ttl": 1, "keep_alive_interval": 1 if nodes == 1 else 5, **options}
        parameters = RendezvousParameters(backend, endpoint, "job", nodes, nodes, host, **times)
        handlers.append(registry.create_handler(parameters))
        return handlers[-1]

    yield node
    for handler in handlers:
        handler.leave("the test is over")


@pytest.mark.before_release
def test_a_run_whose_nodes_were_killed_is_lost(backend: str, endpoint: str, rdzv):
    with subprocess.Popen([sys.executable, "-c", NODE, backend, endpoint], stdin=subprocess.PIPE) as process:
        try:
            eventually("it runs", lambda: "begins with" in rdzv("history", "job"), within=90, every=0.2)
        finally:
            process.kill()
    eventually("it is lost", lambda: "are lost" in rdzv("show", "job"), every=0.5)
    sentence, _, _, row = rdzv("show", "job").splitlines()
    assert re.fullmatch(r"Run 'job': All nodes are lost since [-\d]+ \d\d:\d\d.*: 127\.0\.0\.2\.", sentence)
    assert row.split()[:3] == ["0", "127.0.0.2", "lost"]


@pytest.mark.before_release
def test_a_run_that_has_ended_says_when_and_how(backend: str, node, rdzv):
    handler = node("127.0.0.2", store_outage_timeout=1)
    handler.next_rendezvous()
    handler.end("success", "all is done")
    if backend != "c10d":  # its keys do not expire by themselves
        eventually("only its history is left", lambda: not rdzv("list"), every=0.5)
        (run,) = json.loads(rdzv("--json", "list", "--all"))
        assert (run["run"], run["state"], run["outcome"]) == ("job", "ended", "success")
    said = rdzv("show", "job")
    assert re.match(r"Run 'job': The job ended at [-\d]+ [:\d]+ UTC \(success\): ", said), said
    assert re.search("all is done|1 of 1 members of round 1 have finished", said), "the node or the leader closes it"


@pytest.mark.before_release
def test_an_unfit_host_is_listed_with_its_reason(node, rdzv):
    unfit = node("127.0.0.3")
    unfit.observe(Observers(before_join=lambda *_: "its disk is full"))
    with pytest.raises(RendezvousVetoError):
        unfit.next_rendezvous()
    eventually("it is in the history", lambda: "on 127.0.0.3 may not join" in rdzv("history", "job"))
    node("127.0.0.2").next_rendezvous()
    assert re.search(r"127\.0\.0\.3 +unfit .* its disk is full", rdzv("show", "job"))


def test_workers_save_before_a_host_is_drained(node, rdzv):
    _, leaving = handlers = node("127.0.0.2", 2), node("127.0.0.3", 2)
    for join in [Waiting(handler.next_rendezvous) for handler in handlers]:
        join.result(within=60)

    rdzv("drain", "job", "127.0.0.3", "--notice", "10 min", "--yes")
    eventually("all have the notice", lambda: all(handler.notice for handler in handlers))
    assert "Its workers have 600 s to save: 127.0.0.3 leaves" in rdzv("show", "job")
    assert not any(handler.num_nodes_waiting() for handler in handlers)

    for handler in handlers:
        handler.report_saved()
    eventually("all restart", lambda: all(handler.restart_is_planned for handler in handlers))
    with pytest.raises(RendezvousDrainedError, match="ran `rdzv drain`"):
        leaving.next_rendezvous()

    # The node raises first, and then writes its record. Until then it is shown as "draining".
    drained_row = re.compile(r"127\.0\.0\.3 +drained .* ran `rdzv drain`")
    eventually("it is shown as drained", lambda: rdzv("show", "job"), until=lambda said: bool(drained_row.search(said)))
