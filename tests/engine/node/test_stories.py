"""Scenes of several nodes, in ``stories/``. ``make accept`` writes their messages anew: read the diff.

A story is a title and indented lines:

    run 2:3 max_node_failures=3     --nnodes, and settings or policy, of the nodes that join from here on
    a b: join domain=x              these nodes do something; see the methods of :class:`StoryPlayer`
    wait 5                          seconds pass
    ->   5.0 a b: ...               at that time these nodes logged a message; a round is one line, in order of rank
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.engine.machine.script import Stanza, stanzas
from tests.engine.node.story_player import StoryPlayer
from tests.generated import is_accepting


def played(story: Stanza) -> list[str]:
    play = StoryPlayer()
    return [said for line in story.lines if not line.startswith("->") for said in play.line(line)]


FILES = sorted(Path(__file__).with_name("stories").glob("*.txt"))
if is_accepting():
    for path in FILES:
        path.write_text("\n".join("\n  ".join([story.title, *played(story)]) + "\n" for story in stanzas(path)))


@pytest.mark.parametrize(
    "story", [pytest.param(story, id=f"{path.stem}: {story.title}") for path in FILES for story in stanzas(path)]
)
def test_scenario_produces_the_messages_in_its_story_file(story: Stanza):
    assert played(story) == list(story.lines)
