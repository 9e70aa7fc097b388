"""Plays the sequences of the selected tests ahead, several at a time: most of their time is spent waiting."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from rdzv_etcd import EtcdServer

from plugins.rdzv_k8s.tests.cluster import ApiServer
from tests.compat.everyday.differences import Difference, compare
from tests.compat.everyday.stores import open_store, reserve_port
from tests.compat.everyday.table import LAST, TODAY, TORCH, WORKING_TREE, Sequence
from tests.compat.everyday.user import User
from tests.compat.releases import make_plain_environment
from tests.jobs.fork_server import ForkServer

AT_A_TIME = 6


@pytest.fixture(scope="module")
def selected(request: pytest.FixtureRequest) -> list[pytest.Function]:
    return [test for test in request.session.items if "differences_in" in test.fixturenames]


@pytest.fixture(scope="module")
def kubernetes(selected, tmp_path_factory) -> Iterator[ApiServer | None]:
    if not any(test.get_closest_marker("needs_conda") for test in selected):
        yield None
        return
    with EtcdServer(durable=False) as etcd, ApiServer(etcd, tmp_path_factory.mktemp("kubernetes")) as server:
        yield server


@pytest.fixture(scope="module")
def play(release, kubernetes, tmp_path_factory) -> Iterator[Callable[[str, Sequence], dict[str, Any]]]:
    """Play a sequence with one of the three versions. Its folder keeps the logs, and all that was seen."""
    home = tmp_path_factory.mktemp("everyday")
    pythons = {
        TORCH: make_plain_environment(tmp_path_factory.mktemp(TORCH)),
        LAST: release(LAST).python,
        TODAY: Path(sys.executable) if TODAY == WORKING_TREE else release(TODAY).python,
    }
    forks = {version: ForkServer() for version in pythons}

    def play(version: str, sequence: Sequence) -> dict[str, Any]:
        folder = home / str(sequence) / version
        folder.mkdir(parents=True)
        rdzv = None if version == TORCH else pythons[version].with_name("rdzv")
        with reserve_port() as port, open_store(sequence.backend, folder, port, kubernetes) as store:
            user = User(sequence=sequence, forks=forks[version], rdzv=rdzv, store=store, port=port, folder=folder)
            seen = user.play()
        (folder / "seen.json").write_text(json.dumps(seen, indent=2))
        return seen

    # The workers' variables are compared and saved. Those of pytest change, and those of pip may hold a password.
    kept = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ}
    with mock.patch.dict(os.environ, kept | {"HOME": str(home)}, clear=True), ExitStack() as stack:
        for version, python in pythons.items():
            with mock.patch.object(sys, "executable", str(python)):
                stack.enter_context(forks[version]).warm_up()
        yield play


@pytest.fixture(scope="module")
def differences_in(play, selected) -> Iterator[Callable[[Sequence], list[Difference]]]:
    pool = ThreadPoolExecutor(AT_A_TIME)
    play_once = functools.cache(functools.partial(pool.submit, play))

    def begin(sequence: Sequence) -> dict[str, Future]:
        plays = {TODAY: sequence, LAST: sequence, TORCH: sequence.on_torch()}
        return {version: play_once(version, each) for version, each in plays.items() if each}

    def differences_in(sequence: Sequence) -> list[Difference]:
        seen = {version: played.result() for version, played in begin(sequence).items()}
        today = seen.pop(TODAY)
        assert today["first"]["start"] == "runs"
        if "suspended" in sequence:
            assert today["woken"] == ("both work" if "override" in sequence else "the next works")
        return [found for version, theirs in seen.items() for found in compare(sequence, version, theirs, today)]

    for test in selected:
        if sequence := test.callspec.params.get("sequence"):
            begin(sequence)
    yield differences_in
    pool.shutdown(cancel_futures=True)
