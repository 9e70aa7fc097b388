"""One job with all options for a long job outlives a storm of faults, and its account is true.

``RDZV_STORM_ROUNDS`` sets the number of rounds, and ``RDZV_STORM_SEED`` the order of the faults.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

import psutil
import pytest
import redis
from rdzv_redis import RedisServer

from rdzv_core.runs import open_run
from tests.jobs.launcher import MakeJob
from tests.jobs.queries import history
from tests.jobs.same_model import undisturbed_model
from tests.jobs.storm import MEMBERS, VETERAN, WORKERS, Storm

pytestmark = [pytest.mark.needs_torch, pytest.mark.chaos, pytest.mark.timeout(3600)]

ROUNDS = int(os.environ.get("RDZV_STORM_ROUNDS", "300"))

CONF = {
    "hang_timeout": 5,
    "stall_timeout": 8,
    "drain_bad_nodes": "true",
    "drain_stragglers": "true",
    "leave_notice": 30,
    "placement": "stable",
    # These only shorten the rounds, and the time for which the store keeps what is old.
    "keep_alive_interval": 1.5,
    "kill_timeout": 0.2,
    "exit_timeout": 0.5,
    "health_retry_timeout": 0,
    "store_outage_timeout": 60,
}

GROWTH = {"memory": 2**20, "threads": 2, "files": 4, "store entries": 100, "store bytes": 20_000}
"""By how much the last third of a storm may exceed the others. A leader has more threads, and so has a busy store."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Store:
    backend: str
    endpoint: str
    away: Callable[[], AbstractContextManager]
    sizes: Callable[[], list[int]]
    """Returns the bytes of each key or file."""


@pytest.fixture(params=["redis", "folder"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    (mount := tmp_path / "mount").mkdir()
    folder = mount / "rdzv"

    @contextmanager
    def unmounted() -> Iterator[None]:
        aside = mount.rename(tmp_path / "unmounted")
        yield
        aside.rename(mount)

    def files() -> list[int]:
        while True:
            with suppress(FileNotFoundError):
                return [path.stat().st_size if path.is_file() else 0 for path in folder.rglob("*")]

    if request.param == "folder":
        yield Store(backend="folder", endpoint=str(folder), away=unmounted, sizes=files)
        return
    with RedisServer() as server, redis.Redis(server.host, server.port) as client:

        @contextmanager
        def paused() -> Iterator[None]:
            server.pause()
            yield
            server.resume()

        def keys() -> list[int]:
            return [client.memory_usage(key, samples=0) or 0 for key in client.scan_iter()]

        yield Store(backend="redis", endpoint=server.endpoint, away=paused, sizes=keys)


def measure(launcher: psutil.Process, store: Store) -> dict[str, int]:
    sizes = store.sizes()
    own = {"memory": launcher.memory_info().rss, "threads": launcher.num_threads(), "files": launcher.num_fds()}
    return own | {"store entries": len(sizes), "store bytes": sum(sizes)}


def level(name: str, samples: list[dict[str, int]]) -> int:
    """The highest value; of the store the lowest, because a folder is swept only every five minutes."""
    return (min if name.startswith("store") else max)(sample[name] for sample in samples)


def test_storm(store: Store, make_job: MakeJob):
    job = make_job(str(MEMBERS), backend=store.backend, endpoint=store.endpoint, worker="in_a_storm", conf=CONF)
    job.workers_per_node, job.max_restarts, job.arguments = WORKERS, 1000, [str(job.folder)]
    job.environment = {"RDZV_HEALTH_COMMAND": f"test -d {job.folder}/data", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "1"}
    with open_run(store.endpoint, job.run_id, store.backend) as handler:
        storm = Storm(job, handler.backend, store.away, Random(os.environ.get("RDZV_STORM_SEED", store.backend)))
        veteran, samples, events = psutil.Process(job.nodes[VETERAN].process.pid), [], {}
        for _ in storm.rage(ROUNDS):
            samples.append(measure(veteran, store))
            events |= dict.fromkeys(handler.backend.history())
            (job.folder / "episodes").write_text("\n".join(storm.truth.episodes))
            (job.folder / "samples").write_text("\n".join(map(json.dumps, samples)))
            (job.folder / "history").write_bytes(b"\n".join(events))
        storm.black_out()
        last = storm.end()
    seconds, truth = time.monotonic() - storm.began, storm.truth
    account = history(store.endpoint, job.run_id, store.backend)[-1]
    repeated = sum(len(storm.steps_of(number + 1)) for number in range(storm.round)) - last
    third = len(samples) // 3
    print(f"{store.backend}: {account['sentence']}", f"driver: {seconds:.0f} s, {repeated} steps twice", sep="\n")
    for cause, cost in account["causes"].items():
        print(cause, cost, "driver:", truth.faults[cause], truth.restarts[cause], f"{truth.seconds[cause]:.1f}")
    levels = {name: [level(name, samples[n * third :][:third]) for n in range(3)] for name in GROWTH}
    print("steps twice:", account["repeated_steps"], "in each third:", levels)

    assert json.loads((job.folder / "model").read_text()) == json.loads(undisturbed_model(last).split(b"]")[0] + b"]")
    assert (account["outcome"], account["rounds"]) == ("success", storm.round)
    for what, counts in (("faults", truth.faults), ("restarts", truth.restarts)):
        assert {cause: cost[what] for cause, cost in account["causes"].items() if cost[what]} == counts
    for host in {*account["hosts"], *truth.hosts}:
        told, true = account["hosts"].get(host, {}), truth.hosts[host]
        assert all(told.get(cause, 0) == true[cause] for cause in ("loss", "notice")), host
        assert all(told.get(cause, 0) <= true[cause] for cause in ("failure", "hang")), f"{host} is blamed in error"
    times = {cause: cost["seconds"] for cause, cost in account["causes"].items()}
    assert times == pytest.approx({cause: lost for cause, lost in truth.seconds.items() if lost}, rel=0.1)
    assert (account["seconds"], account["repeated_steps"]) == pytest.approx((seconds, repeated), rel=0.1)
    if ROUNDS >= 300:
        assert {name: sizes for name, sizes in levels.items() if sizes[2] > max(sizes[:2]) + GROWTH[name]} == {}
