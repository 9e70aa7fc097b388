"""docs/internals/protocol.md and docs/internals/inside-torch.md say what the code does."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from rdzv_engine.machine import follow
from tests.repo.public import FILES

ROOT = Path(__file__).parents[2]
PROTOCOL = (ROOT / "docs/internals/protocol.md").read_text()
TORCHRUN = (ROOT / "docs/internals/inside-torch.md").read_text()
FOLLOW_TABLE = (ROOT / "tests" / "engine" / "machine" / "tables" / "follow.txt").read_text()
ANSWERS = {kind.__name__ for kind in follow.Answer.__subclasses__()}
CALLS = {"next_rendezvous()", "shutdown()"}
SEEN_BY_FOLLOW = {
    "idle": "idle",
    "barrier": "joining",
    "spare": "joining",
    "assigned": "joining",
    "member": "in",
}
"""The diagram's states as ``follow`` tells them apart."""


def arrows() -> list[tuple[str, str, list[str]]]:
    """From, to, and labels of the diagram."""
    (drawn,) = re.findall(r"^```mermaid\n(.*?)^```", PROTOCOL, flags=re.MULTILINE | re.DOTALL)
    found = re.findall(r"^ +(\S+) --> (\S+?)(?:: (.+))?$", drawn, flags=re.MULTILINE)
    return [(before, after, [label.strip() for label in labels.split(",") if label]) for before, after, labels in found]


def tried() -> set[tuple[str, str]]:
    """State and answer of each case of the truth table, which is held against the code."""
    cases = re.findall(r"^(\w+)[^|\n]*(?:\|[^|\n]*){3}\| -> (\w+(?: \w+_spare)?)", FOLLOW_TABLE, flags=re.MULTILINE)
    return {(state, answer if answer.split()[0] in ("Wait", "Ended") else answer.split()[0]) for state, answer in cases}


def test_the_diagram_draws_what_follow_answers():
    drawn = {
        (SEEN_BY_FOLLOW[before], label) for before, _, labels in arrows() for label in labels if label not in CALLS
    }
    assert drawn == tried()


def test_the_diagram_has_no_dead_end_and_no_unknown_word():
    places = {place for before, after, _ in arrows() for place in (before, after)}
    leads_on = {before for before, after, _ in arrows() if after != before}
    assert places == leads_on
    labels = {label.partition(" ")[0] for _, _, labels in arrows() for label in labels}
    assert labels == ANSWERS | CALLS


def test_every_answer_is_described():
    (table,) = re.findall(r"^\| answer \|.*?\n\n", PROTOCOL, flags=re.MULTILINE | re.DOTALL)
    described = re.findall(r"^\| `(\w+)` \|", table, flags=re.MULTILINE)
    assert len(described) == len(set(described))
    assert set(described) == ANSWERS


def test_every_rule_that_the_code_cites_is_documented():
    told = {int(number) for number in re.findall(r"^### Rule (\d+):", PROTOCOL, flags=re.MULTILINE)}
    cited = {
        int(number)
        for path in FILES.values()
        for group in re.findall(r"\brules? ((?:\d+(?:, | and )?)+)", path.read_text())
        for number in re.findall(r"\d+", group)
    }
    assert cited
    assert cited <= told


@pytest.mark.parametrize("text", [PROTOCOL, TORCHRUN], ids=["protocol", "torchrun"])
def test_names_that_the_page_speaks_of_exist(text: str):
    """A snake_case word in backticks is an option, or a word of the code."""
    spoken = set(re.findall(r"`([a-z]+(?:_[a-z]+)+)(?:\(\))?`", text))
    code = "\n".join(path.read_text() for path in FILES.values())
    assert spoken
    assert not {word for word in spoken if not re.search(rf"\b{word}\b", code)}
