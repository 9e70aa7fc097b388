"""Which hangs end a job when they repeat? Real watchers report to a real leader, on a fake clock."""

from __future__ import annotations

import pytest

from rdzv_engine.for_launcher import Place
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.hangs import Hangs
from rdzv_launcher.watchers.interface import Round
from rdzv_launcher.watchers.stalls import Stalls
from rdzv_launcher.worker.samples import Awaited
from tests.engine.node.story_player import FailingRun
from tests.launcher.scenes import begun, snapshot, unsaid

TIMEOUT = 100


def loads(at: float, collectives: int = 0, **more: float) -> WorkerSigns:
    """A worker that has worked until that time, and has waited for its DataLoader since."""
    counts = {"has_joined_group": True, "collective_count_by_group": {"0g": collectives}} if collectives else {}
    return WorkerSigns(ran_python_at=at, awaited=Awaited.LOADER, **counts, **more)


def hang(run: FailingRun, workers: list[WorkerSigns]) -> float:
    """StoryPlayer one round. Return the seconds that count as lost."""
    node, now = run.nodes["a"], max(signs.ran_python_at for signs in workers) + TIMEOUT
    seen = snapshot(now, *workers, round=Round(world_size=len(workers)))
    stalls, hangs = (begun(kind, hang_timeout=TIMEOUT) for kind in (Stalls, Hangs))
    places = {rank: Place(rank=rank, where="load") for rank in seen.signs_by_rank}
    run.do(f"wait {now}")
    for news in unsaid([*hangs.look(seen), *stalls.explain(seen, places), *hangs.explain(seen, places)]):
        node.tell(news)
        run.do("wait 0")
    lost = node.session.follower.stage.current_report.still_seconds
    run.do("a: join")
    return lost


@pytest.mark.parametrize(
    "workers",
    [
        pytest.param(lambda _: [loads(65)], id="one worker"),
        pytest.param(lambda _: [loads(65, 1, last_collective_sign_at=5)], id="one worker with a barrier at its start"),
        pytest.param(lambda _: [loads(20), loads(65)], id="batch inference"),
        pytest.param(lambda n: [loads(65, 90 + n, last_collective_sign_at=65)] * 2, id="training"),
        pytest.param(
            lambda n: [loads(65, 90 + n, last_collective_sign_at=65, progress_called_at=1, own_pause_ends_at=9)] * 2,
            id="an early pause",
        ),
    ],
)
def test_job_that_works_between_repeated_hangs_is_not_ended(workers):
    run = FailingRun("a", "max_hung_rounds=5")
    for number in range(7):
        assert hang(run, workers(number)) == TIMEOUT
        assert run.cluster.register.closed is None


@pytest.mark.parametrize(
    ("workers", "rounds"),
    [
        pytest.param([loads(55)], 5, id="in the first minute"),
        pytest.param([loads(65, 90, last_collective_sign_at=65)] * 2, 6, id="at one place after as many collectives"),
        pytest.param([loads(65, 90, last_collective_sign_at=64)], 6, id="also with one worker"),
    ],
)
def test_five_hangs_without_progress_end_a_job(workers, rounds):
    run = FailingRun("a", "max_hung_rounds=5")
    for _ in range(rounds):
        assert run.cluster.register.closed is None
        hang(run, workers)
    assert run.cluster.register.closed.reason.endswith("reported steps would show that")
