from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import TRAINERS


@pytest.fixture(scope="session")
def forks() -> Iterator[ForkServer]:
    """Starts launchers that have imported both trainers. Files with the same ``xdist_group`` share these imports."""
    trainers = ["lightning.pytorch.cli", "transformers.trainer"]
    with ForkServer([*trainers, "torch.distributed.fsdp", "torch.distributed.checkpoint"], [TRAINERS]) as server:
        yield server
