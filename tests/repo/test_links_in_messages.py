"""Each page and section that a log line, an error or a comment names exists."""

from __future__ import annotations

import re

from tests.repo.public import FILES, ROOT

PATHS = (*FILES.values(), *ROOT.glob("plugins/*/src/**/*.py"), *ROOT.glob("examples/**/*.py"))
SOURCES = "".join(path.read_text() for path in PATHS)


def anchor_of(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def exists(link: str) -> bool:
    path, _, anchor = link.partition("#")
    if not (ROOT / path).exists():
        return False
    if not anchor:
        return True

    headings = re.findall(r"^##+ (.+)", (ROOT / path).read_text(), flags=re.MULTILINE)
    return anchor in map(anchor_of, headings)


def test_each_page_that_the_sources_name_exists():
    links = set(re.findall(r"docs/[\w/-]+\.md(?:#[\w-]+)?", SOURCES))

    assert "docs/hangs.md" in links
    assert not [link for link in links if not exists(link)]


def test_each_section_that_the_sources_quote_exists():
    sections = set(re.findall(r'See "([\w ]+)" in (docs/[\w/-]+\.md)', SOURCES))

    assert ("Buckets", "docs/checkpoints.md") in sections
    assert not [heading for heading, page in sections if not exists(f"{page}#{anchor_of(heading)}")]


def test_each_section_that_the_drill_names_exists():
    anchors = set(re.findall(r'\b_remedy\(\s*"(.+?)"', SOURCES))

    assert "checkpoints" in anchors
    assert not [anchor for anchor in anchors if not exists(f"docs/resumable.md#{anchor}")]
