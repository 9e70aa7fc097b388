"""The spans of real handlers, with the SDK of OpenTelemetry."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode
from rdzv_otel import JoinTracer

from rdzv_core.errors import RendezvousGracefulExitError, RendezvousTimeoutError
from rdzv_core.events import Event, JoinGivenUp, JoinVetoed, LeaderChanged, MembersLost, NodeSpare
from rdzv_core.hooks import Hooks
from tests.engine.runtime.handlers import RUN, SOON, HandlerCluster, HandlerNode

ABOUT = {"run_id": RUN, "node_id": "n1", "backend": "redis", "at": "2026-01-02 03:04:05.678 UTC"}
AT = 1767323045_678_000_000
"""The same time in nanoseconds."""


@pytest.fixture
def cluster() -> Iterator[HandlerCluster]:
    cluster = HandlerCluster()
    yield cluster
    cluster.end()


def trace(*events: Event) -> list[ReadableSpan]:
    """The spans that these events make, in the order of their ends. As with hooks, the events come late."""
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = JoinTracer(provider)
    for event in events:
        tracer.rdzv_event(event)
    return list(exporter.get_finished_spans())


def names(spans: list[ReadableSpan]) -> list[str]:
    return [span.name for span in spans]


def failures(spans: list[ReadableSpan]) -> dict[str, str | None]:
    """The reasons of the spans that failed, by name."""
    return {span.name: span.status.description for span in spans if span.status.status_code is StatusCode.ERROR}


def now() -> int:
    """In nanoseconds, to the millisecond, as events have it."""
    return time.time_ns() // 1_000_000 * 1_000_000


def test_a_join_is_a_span_with_its_phases_at_the_time_when_it_happened(cluster: HandlerCluster):
    before = now()
    nodes = [cluster.node(2, 2) for _ in range(2)]
    infos = cluster.meet(*nodes)
    after = now()

    for node, info in zip(nodes, infos, strict=True):
        waiting, connecting, join = spans = trace(*node.events)
        assert names(spans) == ["wait for nodes", "connect to rank 0", "join"]
        assert join.parent is None
        assert waiting.parent == connecting.parent == join.context
        assert before <= join.start_time == waiting.start_time
        assert waiting.end_time == connecting.start_time
        assert connecting.end_time == join.end_time <= after
        assert not failures(spans)

        expected = {"run_id": RUN, "node_id": node.handler.node_id, "backend": "memory"}
        expected |= {"round": 1, "rank": info.rank, "world": 2}
        for span in spans:
            assert {f"rdzv.{name}": value for name, value in expected.items()}.items() <= span.attributes.items()

    (leader,) = [node for node in nodes if "RoundDecided" in node.kinds()]
    assert "round_decided" in [event.name for event in trace(*leader.events)[-1].events]


def test_a_join_that_times_out_has_an_error_with_the_reason(cluster: HandlerCluster):
    node = cluster.node(2, 2, join=0.1)
    with pytest.raises(RendezvousTimeoutError) as raised:
        node.handler.next_rendezvous()
    spans = trace(*node.events)
    assert "1 of at least 2" in raised.value.message
    assert failures(spans) == dict.fromkeys(["wait for nodes", "join"], raised.value.message)
    assert spans[-1].attributes["rdzv.error"] == "RendezvousTimeoutError"


def test_a_round_that_is_given_up_is_an_error_of_its_phase_only(cluster: HandlerCluster):
    nodes: list[HandlerNode] = [cluster.node(2, 2) for _ in range(2)]
    nodes[1].stores.refuses_to_connect.append(TimeoutError("no route to host"))

    joining = [node.joins() for node in nodes]
    joining[0].result(within=SOON)
    cluster.until("the first is told", lambda: nodes[0].handler.num_nodes_waiting() > 0)
    cluster.meet(nodes[0])
    joining[1].result(within=SOON)

    spans = trace(*nodes[1].events)
    assert names(spans) == ["wait for nodes", "connect to rank 0"] * 2 + ["join"]
    assert [span.attributes["rdzv.round"] for span in spans] == [1, 1, 2, 2, 2]
    assert [span.status.status_code for span in spans] == [StatusCode.UNSET, StatusCode.ERROR, *[StatusCode.UNSET] * 3]
    assert spans[1].status.description.endswith("no route to host")


def test_a_spare_that_was_not_needed_has_not_failed(cluster: HandlerCluster):
    member, spare = cluster.node(1, 1), cluster.node(1, 1)
    cluster.meet(member)
    waiting = spare.joins()
    spare.event(NodeSpare)
    member.handler.shutdown()
    with pytest.raises(RendezvousGracefulExitError):
        waiting.result(within=SOON)
    spans = trace(*spare.events)
    assert names(spans) == ["wait for nodes", "wait as a spare", "join"]
    assert not failures(spans)


def test_what_happens_outside_a_join_is_a_span_without_duration(cluster: HandlerCluster):
    node = cluster.node(1, 1)
    cluster.meet(node)
    node.handler.shutdown()
    outside = trace(*node.events)[3:]
    assert names(outside) == ["run_closed", "node_left"]
    assert all(span.start_time == span.end_time and span.parent is None for span in outside)
    (lost,) = trace(MembersLost(**ABOUT, round=2, lost=1, hosts=("gpu-b",)))
    assert (lost.start_time, lost.attributes["rdzv.hosts"]) == (AT, ("gpu-b",))
    assert not trace(LeaderChanged(**ABOUT, leads=True)), "it has the level DEBUG"


def test_a_node_that_never_reached_the_store_has_a_failed_join():
    (join,) = trace(JoinGivenUp(**ABOUT, error="RendezvousConnectionError", reason="refused", waited=2.5))
    assert (join.start_time, join.end_time) == (AT - 2_500_000_000, AT)
    assert failures([join]) == {"join": "refused"}


def test_a_veto_is_an_error():
    assert failures(trace(JoinVetoed(**ABOUT, reason="The disk is full."))) == {"join_vetoed": "The disk is full."}


def test_nodes_with_the_same_traceparent_are_in_one_trace(cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch):
    trace_id, parent = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
    monkeypatch.setenv("TRACEPARENT", f"00-{trace_id}-{parent}-01")
    nodes = [cluster.node(2, 2) for _ in range(2)]
    cluster.meet(*nodes)
    for node in nodes:
        join = trace(*node.events)[-1]
        assert (join.context.trace_id, join.parent.span_id) == (int(trace_id, 16), int(parent, 16))


def test_the_plugin_is_found_and_does_nothing_without_an_sdk(cluster: HandlerCluster):
    plugin = Hooks(environ={"RDZV_HOOKS": "otel"}).manager.get_plugin("otel")
    node = cluster.node(1, 1)
    cluster.meet(node)
    for event in node.events:
        plugin.rdzv_event(event)
    assert isinstance(plugin, JoinTracer)
