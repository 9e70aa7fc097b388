"""An event that all members emit at once must not fill the history."""

from __future__ import annotations

from dataclasses import fields
from unittest.mock import Mock

import pytest

from rdzv_engine.history.entries import KINDS
from rdzv_engine.runtime.history import _is_author

KINDS_WITH_RANK = [kind for kind in KINDS if "rank" in {field.name for field in fields(kind)}]


@pytest.mark.parametrize("kind", KINDS_WITH_RANK)
def test_few_of_256_members_write_an_event_that_has_their_rank(kind):
    authors = [rank for rank in range(256) if _is_author(Mock(spec=kind, rank=rank), has_led=False)]
    assert 1 <= len(authors) <= 9, "add the kind to MemberEvent"
