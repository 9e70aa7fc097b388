"""A client keeps the heads and values of the register and of the records. Late answers must damage neither."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from rdzv_folder.backend import FolderBackend

from tests.late_answers import PATIENCE, SEEDS, check_copies, random_delays


def answering_late(operation: Callable[[str], Any], next_delay: Callable[[], float]) -> Callable[[str], Any]:
    def operate(path: str) -> Any:
        answer = operation(path)
        time.sleep(next_delay())
        return answer

    return operate


@pytest.mark.parametrize("seed", SEEDS)
def test_the_copies_equal_the_folder_after_late_answers(tmp_path, monkeypatch, seed):
    with (
        closing(FolderBackend(str(tmp_path), "job", PATIENCE)) as client,
        closing(FolderBackend(str(tmp_path), "job", PATIENCE)) as writer,
    ):
        delays = random_delays(seed, share=0.2)  # each call has several answers
        files = client._access.get().cells.files
        monkeypatch.setattr(files, "names", answering_late(files.names, delays))
        monkeypatch.setattr(files, "read", answering_late(files.read, delays))

        check_copies(client, writer, seed)
