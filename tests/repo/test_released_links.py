"""Each page and section that a released log line, error or example names still exists.

A user of an earlier release may look it up in today's manual. If you rename such a heading, keep its old anchor as
``<a id="..."></a>``.
"""

from __future__ import annotations

import re

import pytest

from scripts.project_files import ask_git
from tests.compat.releases import RELEASES, ROOT

pytestmark = pytest.mark.needs_history

SOURCES = ("rdzv_core/*.py", "plugins/builtin/*.py", "plugins/*/src/*.py")
LINK = r"docs/[a-z/-]+\.md(?:#[a-z0-9_-]+)?"

REMOVED_PAGES = ("docs/first-job.md", "docs/network.md", "docs/torchrun.md", "docs/write-a-backend.md")
"""Only the Markdown files of early examples link to these pages, and each such link leads into its own checkout."""


def released_lines(word: str, *paths: str) -> str:
    """Return the lines of all releases that contain this word. The next line follows each, for a wrapped call."""
    return ask_git("grep", "-h", "--after-context=1", "--fixed-strings", word, *RELEASES, "--", *paths)


def anchor_of(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def exists(link: str) -> bool:
    path, _, anchor = link.partition("#")
    if not (ROOT / path).exists():
        return False
    if not anchor:
        return True

    text = (ROOT / path).read_text()
    headings = re.findall(r"^##+ (.+)", text, flags=re.MULTILINE)
    return anchor in map(anchor_of, headings) or f'<a id="{anchor}">' in text


def test_pages_that_released_messages_name_exist():
    links = set(re.findall(rf"[Ss]ee ({LINK})", released_lines("docs/", *SOURCES)))

    assert "docs/hangs.md" in links
    assert not [link for link in links if not exists(link)]


def test_troubleshooting_keeps_the_headings_that_released_errors_quote():
    headings = set(re.findall(r"""(?<![.\w])see\(\s*["'](.+?)["']""", released_lines("see(", *SOURCES)))
    page = (ROOT / "docs/troubleshooting.md").read_text()

    assert "It waits" in headings
    assert not [heading for heading in headings if f"\n## {heading}\n" not in page]


def test_sections_that_released_messages_quote_exist():
    sections = set(re.findall(r'See "([\w ]+)" in (docs/[a-z/-]+\.md)', released_lines("docs/", *SOURCES)))

    assert ("Buckets", "docs/resumable.md") in sections
    assert not [heading for heading, page in sections if not exists(f"{page}#{anchor_of(heading)}")]


@pytest.mark.parametrize("link", ["trainers.md", "checkpoints.md#buckets"])
def test_the_guide_on_resuming_links_to_the_subjects_that_have_left_it(link):
    """The released warnings about trainers and buckets all name that guide."""
    assert f"]({link})" in (ROOT / "docs/resumable.md").read_text()
    assert exists(f"docs/{link}")


def test_sections_that_released_drills_name_exist():
    anchors = set(re.findall(r'\b_remedy\(\s*"(.+?)"', released_lines("_remedy(", "plugins/rdzv_drill/src")))

    assert "the-place-in-the-data" in anchors
    assert not [anchor for anchor in anchors if not exists(f"docs/resumable.md#{anchor}")]


def test_pages_and_sections_that_released_examples_name_exist():
    links = set(re.findall(LINK, released_lines("docs/", "examples")))
    kept_links = [link for link in links if not link.startswith(REMOVED_PAGES)]

    assert "docs/fault-tolerance.md#a-node-is-lost" in kept_links
    assert not [link for link in kept_links if not exists(link)]
