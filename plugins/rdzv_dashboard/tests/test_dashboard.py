"""The dashboard over HTTP, and in a browser, on a real server."""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock
from urllib.parse import urlencode, urlsplit
from urllib.request import ProxyHandler, build_opener

import pytest
import rdzv_dashboard.store
from rdzv_dashboard import serve
from rdzv_dashboard.exporter import exporting
from rdzv_dashboard.server import Dashboard
from rdzv_dashboard.store import FRESH, Store
from rdzv_redis import RedisRendezvousBackend, RedisServer
from rdzv_testing.suite import Waiting, eventually

from rdzv_core.api import RendezvousParameters
from rdzv_core.command import main
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import HostDrained, JoinVetoed, NodeFailed, RoundDecided, RunClosed
from rdzv_core.registry import get_rendezvous_handler
from rdzv_core.runs import JobStopped, open_run
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Page, Register
from rdzv_engine.machine.state.report import Report
from rdzv_engine.machine.state.rules import Rules
from rdzv_engine.node.base.node_lists import publish_pages
from rdzv_engine.runtime.clock import time_of_day
from rdzv_engine.wire import encode_record, encode_register
from tests.leftover_threads import await_threads

from .browser import Browser

EVIL = "</h1><img src=x onerror=\"document.title='stolen'\">\x1b[2J\n\\"
PATIENCE = 60.0


@pytest.fixture(autouse=True)
def _patient_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine a read may be slow, and a page would show an error."""
    monkeypatch.setenv("RDZV_READ_TIMEOUT", str(PATIENCE))
    monkeypatch.setattr(rdzv_dashboard.store, "PATIENCE", PATIENCE)


@pytest.fixture
def redis() -> Iterator[RedisServer]:
    earlier = threading.enumerate()
    with RedisServer() as server:
        yield server
        # A dashboard reads in the background. Without its server, such a read would retry for PATIENCE seconds.
        await_threads("process_request_thread", except_for=earlier)
        await_threads("rdzv-call", except_for=earlier)


@pytest.fixture
def dashboard(redis: RedisServer) -> Iterator[Dashboard]:
    with Dashboard(Store(f"redis://{redis.endpoint}", None), 0) as dashboard:
        thread = threading.Thread(target=dashboard.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield dashboard
        dashboard.shutdown()
        thread.join()


@pytest.fixture
def join(redis: RedisServer) -> Iterator[Callable[[str], Waiting]]:
    """Let a node join a run of two."""
    handlers = []

    def join(run: str) -> Waiting:
        options = {"last_call_timeout": 1, "peer_connections": False}
        handler = get_rendezvous_handler(
            RendezvousParameters("redis", redis.endpoint, run, 2, 2, "127.0.0.1", **options)
        )
        handlers.append(handler)
        return Waiting(handler.next_rendezvous)

    yield join
    for handler in handlers:
        handler.leave("the test is over")


def get(dashboard: Dashboard, path: str, **headers: str) -> tuple[int, str]:
    """Ask for a path. A relative one is below the printed address."""
    if not path.startswith("/"):
        path = f"/{dashboard.key}/{path}"
    connection = HTTPConnection(*dashboard.server_address, timeout=PATIENCE)
    try:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def watch(dashboard: Dashboard, run: str = "") -> Iterator[dict[str, Any]]:
    """What the server sends to a page, as long as the test asks for more."""
    connection = HTTPConnection(*dashboard.server_address, timeout=PATIENCE)
    try:
        connection.request("GET", f"/{dashboard.key}/events?{urlencode({'run': run})}")
        for line in connection.getresponse():
            if line.startswith(b"data: "):
                yield json.loads(line.removeprefix(b"data: "))
    finally:
        connection.close()


def crowd(redis: RedisServer, run: str, nodes: range) -> None:
    """Write the records of many nodes that wait."""
    with open_run(f"redis://{redis.endpoint}", run) as handler:
        for number in nodes:
            record = Record(
                node_id=f"{number:012x}",
                seq=1,
                addr=f"node-{number}",
                pid=1,
                local_id=0,
                min_nodes=2000,
                max_nodes=2000,
            )
            handler.backend.announce(record.node_id, 1, encode_record(record), 600.0, lead=False)


@pytest.mark.needs_torch
@pytest.mark.parametrize("run", ["night/7", EVIL], ids=["plain", "evil"])
def test_a_page_sees_a_run_begin(dashboard, redis: RedisServer, join, run: str, tmp_path: Path, capsys, monkeypatch):
    page, runs = watch(dashboard, run), watch(dashboard)
    assert next(page)["state"] == "unknown"
    assert next(runs) == {"runs": [], "note": ""}
    first = join(run)
    assert next(seen for seen in page if seen["nodes"])["sentence"].startswith("It waits for 1 more")
    assert next(seen["runs"] for seen in runs if seen["runs"])[0][0] == run
    second = join(run)
    assert {first.result().rank, second.result().rank} == {0, 1}
    seen = next(seen for seen in page if seen["state"] == "running" and "begins with" in str(seen["history"]))
    assert [node[:3] for node in seen["nodes"]] == [[0, "127.0.0.1", "running"], [1, "127.0.0.1", "running"]]

    status, picture = get(dashboard, f"timeline.svg?{urlencode({'run': run})}")
    assert (status, "Round 1" in picture, "<img" in picture) == (200, True, False)
    endpoint = f"redis://{redis.endpoint}"
    assert main(["timeline", run, "--endpoint", endpoint, "-o", str(tmp_path / "run.svg")]) == 0
    assert "Round 1" in (tmp_path / "run.svg").read_text()
    assert main(["timeline", run, "--endpoint", endpoint, "-o", str(tmp_path / "none" / "run.svg")]) == 1
    assert "No such file or directory" in capsys.readouterr().err

    # The list of runs may have filled the cache of the metrics just before the round. Let that expire.
    monkeypatch.setattr(rdzv_dashboard.store, "monotonic", lambda: time.monotonic() + FRESH)
    status, metrics = get(dashboard, "/metrics")
    label = run.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
    values = dict(line.rsplit(" ", 1) for line in metrics.split("\n") if line and not line.startswith("#"))
    assert float(values.pop(f'rdzv_round_wait_seconds{{run="{label}"}}')) > 0
    assert float(values.pop(f'rdzv_job_seconds{{run="{label}"}}')) > 0
    assert values.pop(f'rdzv_run_state{{run="{label}",state="running",outcome=""}}') == "1"
    assert values.pop("rdzv_runs_complete") == "1"
    assert values.pop(f'rdzv_nodes{{run="{label}"}}') == "2"
    assert values.pop(f'rdzv_max_nodes{{run="{label}"}}') == "2"
    assert values.pop(f'rdzv_rounds_total{{run="{label}"}}') == "1"
    assert {*map(float, values.values())} == {0}
    assert {
        f'rdzv_lost_nodes{{run="{label}"}}',
        f'rdzv_faults{{run="{label}",cause="failure"}}',
        f'rdzv_restarts{{run="{label}",cause="loss"}}',
        f'rdzv_host_failures{{run="{label}",host="127.0.0.1",kind="lost"}}',
    } <= values.keys()


def test_a_run_that_has_ended_stays_with_its_bad_hosts(dashboard: Dashboard, redis: RedisServer):
    about = {"run_id": "old", "node_id": "n1", "backend": "redis", "at": "1970-01-01 00:01:00.000 UTC"}
    with open_run(f"redis://{redis.endpoint}", "old") as handler:
        for event in (
            JoinVetoed(**about, addr="gpu-1", reason="its disk is full"),
            *(NodeFailed(**about, round=number, host="gpu-2", reason="it failed") for number in (1, 2)),
            RunClosed(**about, by="n1", outcome="failed", reason="no restart is left"),
        ):
            handler.backend.remember(json.dumps(event.to_dict()).encode(), 600.0)

    assert next(watch(dashboard))["runs"][0][:3] == ["old", "failed", 0]
    page = next(watch(dashboard, "old"))
    assert page["nodes"][0][1:3] == ["gpu-1", "unfit"]
    assert page["account"]["causes"] == [["failures", "2", "1", ""]]

    assert {
        'rdzv_run_state{run="old",state="ended",outcome="failed"} 1',
        'rdzv_run_end_timestamp_seconds{run="old"} 60.0',
        'rdzv_bad_nodes{run="old",host="gpu-1",state="unfit"} 1',
        'rdzv_host_failures{run="old",host="gpu-2",kind="failed"} 2',
        'rdzv_faults{run="old",cause="failure"} 2',
        'rdzv_restarts{run="old",cause="failure"} 1',
    } <= {*get(dashboard, "/metrics")[1].splitlines()}


def store_a_save(redis: RedisServer, run: str) -> None:
    """Write the history of a job that was killed after it had saved step 1,200."""
    now = time_of_day(time.monotonic())  # a reader would wait for a job whose entries are older than the server
    about = {"run_id": run, "node_id": "n1", "backend": "redis", "at": now, "round": 1, "reason": ""}
    with open_run(f"redis://{redis.endpoint}", run) as handler:
        for event in (
            RoundDecided(**about, round_id="r", world=1, joined=("gpu-1",)),
            JobStopped(**about, saved_step=1200, saved_at="1970-01-01 00:01:00 UTC"),
        ):
            handler.backend.remember(json.dumps(event.to_dict()).encode(), 600.0)


def test_the_page_and_the_metrics_give_the_last_checkpoint(dashboard: Dashboard, redis: RedisServer):
    store_a_save(redis, "saves")
    assert re.fullmatch(r"1,200 \(\d+d ago\)", next(watch(dashboard, "saves"))["saved_step"])
    assert 'rdzv_saved_timestamp_seconds{run="saves"} 60.0' in get(dashboard, "/metrics")[1].splitlines()


def test_a_page_names_and_counts_a_crash_that_no_leader_has_recorded_yet(dashboard: Dashboard, redis: RedisServer):
    about = {"run_id": "job", "node_id": "n0", "backend": "redis", "at": time_of_day(time.monotonic())}
    formed = {"round": 1, "round_id": "r", "reason": "round 1 with 1 member"}
    rules = Rules(min_nodes=1, max_nodes=1, keep_alive_interval=5, ttl=15)
    register = Register(life="l", revision=1, write_id="w", rules=rules, member_count=1, **formed)
    crash = Report(round=1, failure_text="rank 0 exited with status 1")
    record = Record(node_id="n0", seq=1, addr="gpu-0", pid=1, local_id=0, min_nodes=1, max_nodes=1, report=crash)
    (pages,) = publish_pages(Page(round_id="r", rank_by_id={"n0": 0}), 600.0)
    with open_run(f"redis://{redis.endpoint}", "job") as handler:
        handler.backend.publish(*pages.args)
        handler.backend.set_state(encode_register(register))
        handler.backend.announce("n0", 1, encode_record(record), 600.0, lead=False)
        handler.backend.remember(json.dumps(RoundDecided(**about, **formed, world=1).to_dict()).encode(), 600.0)

    page = next(watch(dashboard, "job"))

    assert page["sentence"].startswith("Round 1 restarts (the workers on gpu-0 failed")
    assert page["account"]["causes"] == [["failures", "1", "", ""]]


def test_a_third_node_of_a_run_of_two_is_a_spare(dashboard, join):
    for member in [join("job"), join("job")]:
        member.result()
    join("job")
    page = next(page for page in watch(dashboard, "job") if len(page["nodes"]) == 3)
    assert [state for _rank, _host, state, *_ in page["nodes"]] == ["running", "running", "spare"]


@pytest.mark.parametrize(("damaged", "state"), [("history", "waiting"), ("get_state", "unreadable")])
def test_a_damaged_run_hides_no_other(dashboard: Dashboard, redis: RedisServer, monkeypatch, damaged: str, state: str):
    for run in ("bad", "good"):
        crowd(redis, run, range(1))
    real = getattr(RedisRendezvousBackend, damaged)

    def read(backend: RedisRendezvousBackend) -> Any:
        if "'bad'" in repr(backend):
            raise RendezvousConnectionError("It has files of another program.")
        return real(backend)

    monkeypatch.setattr(RedisRendezvousBackend, damaged, read)
    is_readable = state != "unreadable"
    rows = sorted(run[:3] for run in next(watch(dashboard))["runs"])
    assert rows == [["bad", state, 1 if is_readable else ""], ["good", "waiting", 1]]

    status, metrics = get(dashboard, "/metrics")
    assert status == 200
    assert 'rdzv_nodes{run="good"} 1' in metrics
    assert ('rdzv_nodes{run="bad"}' in metrics) == ('rdzv_rounds_total{run="bad"}' in metrics) == is_readable
    assert any('run="bad"' in line and line.endswith(" 0") for line in metrics.splitlines()) == is_readable


def test_an_unreachable_store_is_reported_until_it_is_back(dashboard: Dashboard, redis: RedisServer, monkeypatch):
    page = watch(dashboard)
    assert next(page) == {"runs": [], "note": ""}
    monkeypatch.delenv("RDZV_READ_TIMEOUT")  # a read retries for that long
    redis.kill()
    assert next(page)["error"].endswith(".")
    assert get(dashboard, "/metrics") == (503, "The backend cannot be read.\n")
    redis.start()
    assert next(seen for seen in page if "runs" in seen) == {"runs": [], "note": ""}


def test_a_backend_that_cannot_list_its_runs_does_not_look_empty(dashboard, redis: RedisServer, monkeypatch):
    monkeypatch.setattr(RedisRendezvousBackend, "runs", lambda _: None)
    assert "\nrdzv_runs_complete 0\n" in get(dashboard, "/metrics")[1]
    assert next(watch(dashboard))["note"].startswith("This backend cannot list its runs.")

    monkeypatch.setattr("rdzv_dashboard.server.Dashboard", MagicMock())
    errors = StringIO()
    monkeypatch.setattr("sys.stderr", errors)
    serve(f"redis://{redis.endpoint}", None, 0)
    eventually("the command warns", lambda: "cannot list its runs" in errors.getvalue(), within=PATIENCE)


def test_a_list_of_only_the_live_runs_is_complete(dashboard: Dashboard, monkeypatch):
    monkeypatch.setattr(RedisRendezvousBackend, "remembered_runs", lambda _: None)
    assert dashboard.store.can_list()
    assert "\nrdzv_runs_complete 1\n" in get(dashboard, "/metrics")[1]


def test_one_look_at_the_store_serves_all_pages(redis: RedisServer, monkeypatch: pytest.MonkeyPatch):
    looks = []

    def counted(*arguments: Any) -> Any:
        looks.append(arguments)
        return open_run(*arguments)

    monkeypatch.setattr(rdzv_dashboard.store, "FRESH", 1000.0)
    monkeypatch.setattr(rdzv_dashboard.store, "open_run", counted)
    store = Store(f"redis://{redis.endpoint}", None)
    pages = [Waiting(lambda: store.run("job").overview) for _ in range(20)]
    assert {page.result().state for page in pages} == {"unknown"}
    assert [endpoint for endpoint, *_ in looks].count(f"redis://{redis.endpoint}") == 1  # others may still look


def test_a_run_whose_reading_waits_holds_up_no_other_page(dashboard: Dashboard, monkeypatch):
    is_reading, may_read = threading.Event(), threading.Event()
    get_state = RedisRendezvousBackend.get_state

    def held_back(backend: RedisRendezvousBackend) -> Any:
        if "'slow'" in repr(backend):
            is_reading.set()
            may_read.wait(2 * PATIENCE)
        return get_state(backend)

    monkeypatch.setattr(RedisRendezvousBackend, "get_state", held_back)
    slow = Waiting(lambda: dashboard.store.run("slow"))
    try:
        assert is_reading.wait(PATIENCE)
        assert next(watch(dashboard, "other"))["state"] == "unknown"
    finally:
        may_read.set()
    assert slow.result(within=PATIENCE).overview.state == "unknown"


def test_an_outage_that_begins_during_a_reading_is_an_error_and_no_empty_history(dashboard, redis, monkeypatch):
    crowd(redis, "job", range(1))
    for method in ("history", "count"):
        monkeypatch.setattr(RedisRendezvousBackend, method, Mock(side_effect=RendezvousConnectionError("It is away.")))
    assert next(watch(dashboard, "job")) == {"error": "It is away."}


@pytest.mark.before_release
@pytest.mark.needs_torch
def test_a_page_says_that_the_history_is_lost_after_redis_has_restarted_empty(dashboard, redis: RedisServer, join):
    for member in [join("job"), join("job")]:
        member.result()
    page = watch(dashboard, "job")
    assert "lost entries" not in next(seen for seen in page if "begins with" in str(seen["history"]))["sentence"]

    redis.kill()
    redis.start()

    eventually(
        "the page has the remark",
        lambda: dashboard.store.run("job").overview,
        until=lambda run: run.state == "running" and "has lost entries of the history" in run.sentence,
        within=PATIENCE,
    )


def test_ended_runs_are_read_once_and_nobody_waits_for_that(dashboard: Dashboard, redis: RedisServer, monkeypatch):
    for minute, run in enumerate(["b", "c", "a"]):
        about = {"run_id": run, "node_id": "n1", "backend": "redis", "at": f"1970-01-01 00:0{minute}:00.000 UTC"}
        end = RunClosed(**about, by="n1", outcome="success", reason="done")
        with open_run(f"redis://{redis.endpoint}", run) as handler:
            handler.backend.remember(json.dumps(end.to_dict()).encode(), 600.0)
    opened, may_read = [], threading.Event()

    for_run = RedisRendezvousBackend.for_run

    def held_back(backend: RedisRendezvousBackend, run: str) -> Any:
        if f"{redis.endpoint}>" in repr(backend):
            opened.append(run)
            may_read.wait(PATIENCE)
        return for_run(backend, run)

    monkeypatch.setattr(RedisRendezvousBackend, "for_run", held_back)
    monkeypatch.setattr(rdzv_dashboard.store, "FRESH", 0.0)
    monkeypatch.setattr(rdzv_dashboard.store, "PATIENCE", 0.1)
    assert "\nrdzv_runs_complete 0\n" in get(dashboard, "/metrics")[1]
    assert next(watch(dashboard))["note"].startswith("Still reading")
    may_read.set()
    for _ in range(3):
        eventually("all are read", lambda: "\nrdzv_runs_complete 1\n" in get(dashboard, "/metrics")[1])
    assert ([*dashboard.store.run_list().runs], opened) == (["a", "c", "b"], ["a", "b", "c"])


@pytest.mark.parametrize("host", ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example:7398", ""])
def test_a_website_cannot_read_it_under_its_own_name(dashboard: Dashboard, host: str):
    assert get(dashboard, "/metrics", Host=host)[0] == 403


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST:8000", "127.0.0.1:1", "[::1]:8000"])
def test_this_machine_can_read_it_also_through_a_tunnel(dashboard: Dashboard, host: str):
    assert get(dashboard, "", Host=host)[0] == 200


@pytest.mark.parametrize("page", ["", "page.js", "events", "events?run=job", "timeline.svg?run=job"])
def test_a_page_needs_the_printed_address(dashboard: Dashboard, page: str):
    key = dashboard.key
    for prefix in ("/", "/metrics/", "/metrics/../", f"/{key[:-1]}/", f"/{key}0/", "/%C3%A9/"):
        status, text = get(dashboard, prefix + page)
        assert (status, key in text) == (403, False)
        assert "changes at each start" in text


def test_each_dashboard_has_an_address_of_its_own(dashboard: Dashboard):
    with Dashboard(dashboard.store, 0) as other:
        assert urlsplit(other.url).path != urlsplit(dashboard.url).path
    assert re.fullmatch(r"/[0-9a-f]{32}/", urlsplit(dashboard.url).path)


def test_the_address_works_without_its_last_slash(dashboard: Dashboard):
    with build_opener(ProxyHandler({})).open(f"{dashboard.url.rstrip('/')}?run=a+b", timeout=PATIENCE) as page:
        assert page.url == f"{dashboard.url}?run=a+b"


def test_the_metrics_show_run_ids_and_hosts_but_no_text_of_an_error(dashboard: Dashboard, redis: RedisServer):
    about = {"run_id": "old", "node_id": "n1", "backend": "redis", "reason": "private"}
    with open_run(f"redis://{redis.endpoint}", "old") as handler:
        for event in (
            RoundDecided(**about, round=1, round_id="r", world=1, joined=("gpu-2",), delay="private"),
            JoinVetoed(**about, addr="gpu-1"),
            NodeFailed(**about, round=1, host="gpu-2", delay="private"),
            HostDrained(**about, round=1, host="gpu-2"),
            RunClosed(**about, by="n1", outcome="failed"),
        ):
            handler.backend.remember(json.dumps(event.to_dict()).encode(), 600.0)
    assert "private" in str(next(watch(dashboard)))

    metrics = get(dashboard, "/metrics")[1]
    assert 'rdzv_host_failures{run="old",host="gpu-2",kind="failed"} 1' in metrics
    assert "private" not in metrics
    assert dashboard.key not in metrics


def test_the_list_counts_as_old_while_the_store_does_not_answer(dashboard: Dashboard, redis: RedisServer, monkeypatch):
    store = dashboard.store
    store.run_list()
    monkeypatch.setattr(rdzv_dashboard.store, "PATIENCE", 0.1)
    monkeypatch.setattr(rdzv_dashboard.store, "LONGEST_SILENCE", 0.2)

    redis.pause()
    try:
        eventually("it is silent", lambda: store.run_list() and store.is_silent, within=PATIENCE)
    finally:
        redis.resume()
    eventually("it answers", lambda: store.run_list() and not store.is_silent, within=PATIENCE)


def test_a_closed_dashboard_ends_the_streams_of_its_pages(dashboard: Dashboard):
    page = watch(dashboard)
    next(page)
    dashboard.shutdown()
    dashboard.server_close()
    assert list(page) == []


def test_a_port_in_use_gives_a_clear_error(dashboard: Dashboard):
    port = dashboard.server_address[1]
    with pytest.raises(ValueError, match=f"cannot use port {port}: Address already in use"):
        Dashboard(dashboard.store, port)


@pytest.mark.parametrize("port", [-1, 70000])
def test_an_invalid_port_gives_a_clear_error(port: int):
    with pytest.raises(ValueError, match=f"cannot use port {port}: .*65535"):
        Dashboard(Store(None, None), port)


def test_a_run_list_stays_complete_while_the_next_reading_is_under_way(dashboard, redis: RedisServer, monkeypatch):
    monkeypatch.setattr(rdzv_dashboard.store, "FRESH", 0.0)
    crowd(redis, "job", range(1))
    read = eventually("it is read", lambda: dashboard.store.run_list().runs)["job"]

    may_read = threading.Event()
    monkeypatch.setattr(rdzv_dashboard.store, "read_run", lambda *_: may_read.wait(PATIENCE) and read)
    monkeypatch.setattr(rdzv_dashboard.store, "PATIENCE", 0.1)
    assert dashboard.store.run_list().is_complete
    monkeypatch.setattr(rdzv_dashboard.store, "monotonic", lambda: time.monotonic() + rdzv_dashboard.store.LONGEST_GAP)
    assert not dashboard.store.run_list().is_complete
    may_read.set()


def test_the_further_address_serves_only_metrics_and_no_error(dashboard: Dashboard, monkeypatch):
    with exporting(dashboard.store, "127.0.0.1:0") as url:
        exporter = SimpleNamespace(server_address=("127.0.0.1", urlsplit(url).port))
        assert get(exporter, "/metrics", Host="head.example") == get(dashboard, "/metrics")
        for path in ("/", "/events", "/page.js", "/timeline.svg?run=job", "/metrics/../events"):
            assert get(exporter, path)[0] == 404

        monkeypatch.setattr(dashboard.store, "run_list", Mock(side_effect=ValueError("redis.internal refuses ann")))
        assert get(exporter, "/metrics") == (503, "The backend cannot be read.\n")


@pytest.mark.parametrize("address", ["", "7399", "127.0.0.1", "127.0.0.1:70000", "::1:7399", "http://127.0.0.1:7399"])
def test_an_invalid_address_for_metrics_gives_a_clear_error(address: str):
    with pytest.raises(ValueError, match="must be HOST:PORT"), exporting(Store(None, None), address):
        pass


def test_a_run_of_1000_nodes(dashboard: Dashboard, redis: RedisServer):
    crowd(redis, "big", range(1000))
    pages = [watch(dashboard, "big") for _ in range(10)]
    assert [len(next(page)["nodes"]) for page in pages] == [1000] * 10
    crowd(redis, "big", range(1000, 1001))
    assert [len(next(page)["nodes"]) for page in pages] == [1001] * 10


@pytest.mark.slow
@pytest.mark.needs_chromium
def test_a_browser_sees_a_node_join(dashboard: Dashboard, redis: RedisServer, tmp_path: Path):
    crowd(redis, EVIL, range(1000))
    browser = Browser(dashboard.url, tmp_path)

    try:
        eventually("the run is listed", lambda: browser.evaluate("document.querySelector('#runs a')?.textContent"))
        browser.evaluate("document.querySelector('#runs a').click()")
        rows = "document.querySelectorAll('details:not([open]) tbody tr').length"
        eventually("its nodes are shown", lambda: browser.evaluate(rows), until=lambda shown: shown == 1000)

        crowd(redis, EVIL, range(1000, 1001))
        eventually("the new node is shown", lambda: browser.evaluate(rows), until=lambda shown: shown == 1001)

        assert browser.evaluate("document.getElementById('name').textContent") == EVIL
        assert browser.evaluate("document.images.length") == 1, "only the timeline"
        assert browser.evaluate("document.title") != "stolen"
    finally:
        browser.close()


@pytest.mark.slow
@pytest.mark.needs_chromium
@pytest.mark.needs_torch
def test_a_troubled_run_comes_first_on_a_phone_and_the_focus_stays(dashboard, redis, join, tmp_path: Path):
    for member in [join("healthy"), join("healthy")]:
        member.result()
    browser = Browser(dashboard.url, tmp_path)
    try:
        browser.do("Emulation.setDeviceMetricsOverride", width=360, height=740, deviceScaleFactor=1, mobile=True)
        first = "document.querySelector('#runs a')"
        eventually("the run is listed", lambda: browser.evaluate(f"{first}?.textContent"))
        browser.evaluate(f"{first}.focus()")

        crowd(redis, "waits" * 20, range(1))
        eventually("the new run is first", lambda: browser.evaluate(f"{first}.textContent") != "healthy")
        assert "It waits for 1999 more" in browser.evaluate("document.body.innerText")
        assert browser.evaluate("document.activeElement.textContent") == "healthy"
        assert browser.evaluate("document.getElementById('runs').scrollWidth") <= 360

        browser.evaluate("location.pathname = '/'")
        eventually("the key is missed", lambda: browser.evaluate("document.title") == "Wrong address")
        assert browser.evaluate("innerWidth") == 360, "the text is not scaled down"
    finally:
        browser.close()


@pytest.mark.slow
@pytest.mark.needs_chromium
@pytest.mark.needs_torch
def test_a_page_is_marked_as_old_during_an_outage_and_recovers(dashboard, redis, join, tmp_path: Path, monkeypatch):
    run = "two  spaces"
    for member in [join(run), join(run)]:
        member.result()
    browser = Browser(f"{dashboard.url}?{urlencode({'run': run})}", tmp_path)

    def wait_for(condition: str) -> None:
        eventually(condition, lambda: browser.evaluate(condition), within=PATIENCE)

    is_old = "document.body.className == 'old'"
    has_picture = "element('timeline').naturalWidth > 0"
    try:
        browser.do("Emulation.setDeviceMetricsOverride", width=360, height=400, deviceScaleFactor=1, mobile=True)
        wait_for(f"{has_picture} && element('summary').innerText && !({is_old})")
        assert browser.evaluate("element('name').innerText") == run
        assert browser.evaluate("element('timeline').getBoundingClientRect().left") >= 0, "the host names are in view"
        assert browser.evaluate("element('timeline').getBoundingClientRect().right") <= 360, "the present is in view"
        wait_for("element('timeline').src.includes('width=328')")

        # The length of the job changes, and the selection in the same sentence stays.
        summary = browser.evaluate("element('summary').innerText")
        browser.evaluate(
            "const text = element('summary').firstChild; getSelection().setBaseAndExtent(text, 0, text, 6)"
        )
        wait_for(f"element('summary').innerText != {summary!r}")
        assert browser.evaluate("getSelection().toString()") == "So far"

        # The server answers nothing, and the reads do not time out.
        redis.pause()
        try:
            wait_for(is_old)
            browser.evaluate("scrollTo(0, document.body.scrollHeight)")
            assert browser.evaluate("scrollY > 0 && element('banner').getBoundingClientRect().top == 0")
            assert "This page is out of date" in browser.evaluate("element('banner').innerText")
        finally:
            redis.resume()
        wait_for(f"!({is_old}) && element('banner').hidden")

        # The server is down, and the picture cannot be drawn again.
        monkeypatch.setenv("RDZV_READ_TIMEOUT", "1")
        redis.kill()
        wait_for(f"{is_old} && error")
        browser.evaluate("draw()")
        wait_for("drawnVersion === undefined")
        assert browser.evaluate(has_picture)

        browser.evaluate("location.reload()")
        wait_for("shownContent === undefined && error")
        shown = browser.evaluate("document.body.innerText")
        assert (run in shown, "All runs" in shown, "`" in shown) == (True, True, False)

        redis.start()
        wait_for(f"!({is_old}) && element('state').innerText == 'running'")
    finally:
        browser.close()
