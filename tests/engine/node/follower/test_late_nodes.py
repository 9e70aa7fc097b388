"""A node that comes after the first round needs the members' command and their number of workers (rule 20)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv_core.errors import RendezvousGracefulExitError, RendezvousStateError, RendezvousVetoError
from rdzv_engine.machine.state.jobs import Job
from tests.engine.node.sessions import RUN, SessionCluster, SessionNode
from tests.engine.node.successive_jobs import end, rounds


def start(cluster: SessionCluster, command: str, workers: int = 8, nnodes: tuple[int, int] = (2, 2)) -> SessionNode:
    """Start a launcher without RDZV_OVERRIDE. The letter ``command`` stands for its program and its arguments."""
    node = cluster.node(f"n{len(cluster.nodes)}", *nnodes)
    counts = (workers,) if nnodes[0] == nnodes[1] else ()
    job = Job(command_checksum=command * 8, program=f"{command}.py", undated_checksum=command, worker_counts=counts)
    node.describe(attrs=job.attributes(fails_at_loss=False))
    node.joined = node.join(600.0)
    return node


def running(commands: str, nnodes: tuple[int, int] = (2, 2)) -> tuple[SessionCluster, list[SessionNode]]:
    cluster = SessionCluster()
    members = [start(cluster, command, nnodes=nnodes) for command in commands]
    cluster.advance(40)
    return cluster, members


def lose(cluster: SessionCluster, lost: SessionNode, *survivors: SessionNode) -> None:
    lost.over = True
    cluster.advance(20)
    for node in survivors:
        node.joined = node.join(600.0)
    cluster.settle()


REFUSED = {
    "another command": ("b", 8, RendezvousStateError, "a.py, but this node would execute b.py.* own --rdzv-id"),
    "fewer workers": ("a", 7, RendezvousVetoError, "has 7 workers, and each member .* has 8.*--nproc-per-node=8"),
}


@pytest.mark.parametrize(("command", "workers", "error", "words"), REFUSED.values(), ids=REFUSED)
def test_a_spare_that_differs_is_refused_and_does_not_disturb_the_job(command, workers, error, words):
    cluster, _ = running("aa")
    before = cluster.store.peek(RUN)

    spare = start(cluster, command, workers)
    cluster.advance(17)

    with pytest.raises(error, match=words):
        spare.joined.result(0)
    assert cluster.store.peek(RUN) == before


@pytest.mark.parametrize(("command", "workers", "error", "words"), REFUSED.values(), ids=REFUSED)
def test_a_free_place_waits_for_a_node_that_fits(command, workers, error, words):
    cluster, (stays, lost) = running("aa")
    lose(cluster, lost, stays)

    unfit = start(cluster, command, workers)
    cluster.advance(17)
    with pytest.raises(error, match=words):
        unfit.joined.result(0)

    fit = start(cluster, "a")
    cluster.advance(1)
    assert rounds([stays, fit]) == {2}


JOB = Job(command_checksum="a" * 8, program="a.py", undated_checksum="a", master_port=29500, master_name="node1")
OTHER_ARGUMENTS = replace(JOB, command_checksum="b" * 8, undated_checksum="b")


def launch(cluster: SessionCluster, job: Job, nodes: int = 2, *, is_replaced: bool) -> SessionNode:
    node = cluster.node(f"n{len(cluster.nodes)}", nodes, nodes, fail_when_drained=is_replaced)
    node.describe(attrs=job.attributes(fails_at_loss=False))
    node.joined = node.join(600.0)
    return node


@pytest.mark.parametrize(
    ("late", "nodes", "is_replaced", "error"),
    [
        pytest.param(OTHER_ARGUMENTS, 2, True, RendezvousVetoError, id="other arguments"),
        pytest.param(OTHER_ARGUMENTS, 2, False, RendezvousStateError, id="no scheduler replaces it"),
        pytest.param(JOB, 3, True, RendezvousStateError, id="another --nnodes"),
        # Only after this error does its launcher look for a run of its own.
        pytest.param(replace(JOB, master_name="node7"), 2, True, RendezvousStateError, id="another job's master"),
    ],
)
def test_a_refused_replacement_gets_a_veto_if_a_scheduler_replaces_it(late, nodes, is_replaced, error):
    cluster = SessionCluster()
    members = [launch(cluster, JOB, is_replaced=is_replaced) for _ in range(2)]
    cluster.advance(40)

    refused = launch(cluster, late, nodes, is_replaced=is_replaced)
    cluster.advance(17)

    assert type(refused.joined.exception(0)) is error
    assert rounds(members) == {1}


@pytest.mark.parametrize(
    ("checksum", "is_replaced", "error"),
    [
        pytest.param("b" * 8, True, RendezvousVetoError, id="a later time stamp"),
        pytest.param("b" * 8, False, RendezvousStateError, id="no scheduler replaces it"),
        pytest.param("a" * 8, True, RendezvousGracefulExitError, id="the members' command"),
    ],
)
def test_an_unused_spare_with_a_later_time_stamp_gets_a_veto_if_a_scheduler_replaces_it(checksum, is_replaced, error):
    cluster = SessionCluster()
    members = [launch(cluster, JOB, is_replaced=is_replaced) for _ in range(2)]
    cluster.advance(40)
    spare = launch(cluster, replace(JOB, command_checksum=checksum), is_replaced=is_replaced)
    cluster.advance(40)

    end(cluster, members, "success")
    cluster.advance(1)

    assert type(spare.joined.exception(0)) is error


def test_a_job_of_one_node_refuses_another_program_and_keeps_its_spare():
    cluster, (member,) = running("a", nnodes=(1, 1))
    evaluation, spare = (start(cluster, command, nnodes=(1, 1)) for command in "ba")
    cluster.advance(17)
    with pytest.raises(RendezvousStateError, match=r"execute a\.py, but this node would execute b\.py"):
        evaluation.joined.result(0)

    lose(cluster, member)
    assert rounds([spare]) == {2}


@pytest.mark.parametrize("how", ["success", "left", "killed"])
def test_the_next_job_of_one_node_may_have_another_program(how):
    cluster, old = running("a", nnodes=(1, 1))
    end(cluster, old, how)

    following = start(cluster, "b", nnodes=(1, 1))
    cluster.advance(40)
    assert rounds([following])


def test_a_job_with_a_range_does_not_grow_by_a_second_job():
    cluster, _ = running("aa", nnodes=(2, 4))
    before = cluster.store.peek(RUN)

    second = [start(cluster, "b", nnodes=(2, 4)) for _ in range(2)]
    cluster.advance(60)

    assert all(isinstance(node.joined.exception(0), RendezvousStateError) for node in second)
    assert cluster.store.peek(RUN) == before


@pytest.mark.parametrize("how", ["success", "left", "killed", "killed at the barrier"])
@pytest.mark.parametrize(("command", "workers"), [("b", 8), ("a", 4), ("b", 4)])
def test_a_requeue_or_a_next_phase_may_have_another_command_and_other_workers(how, command, workers):
    cluster, old = running("aa")
    end(cluster, old, how)

    stays, lost = (start(cluster, command, workers) for _ in range(2))
    cluster.advance(30)
    (first_round,) = rounds([stays, lost])

    lose(cluster, lost, stays)
    replacement = start(cluster, command, workers)
    cluster.advance(1)
    assert rounds([stays, replacement]) == {first_round + 1}, "it was compared with the job before"


def test_the_only_node_with_its_own_command_may_return_after_a_round_without_it():
    cluster, (*others, lost) = running("aab", nnodes=(2, 3))
    lose(cluster, lost, *others)
    cluster.advance(40)
    assert rounds(others) == {2}

    again = start(cluster, "b", nnodes=(2, 3))
    cluster.advance(40)
    for node in others:
        node.joined = node.join(600.0)
    cluster.advance(1)
    assert rounds([*others, again]) == {3}
