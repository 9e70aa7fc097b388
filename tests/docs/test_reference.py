"""The examples in the docstrings print what they show, with no names but those that they import."""

from __future__ import annotations

import ast
import doctest
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.repo.public import FILES


def find_examples() -> Iterator[doctest.DocTest]:
    """Read the core's sources without an import, which may need a trainer."""
    for module, path in FILES.items():
        source = path.read_text()
        if ">>> " not in source:
            continue

        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.ClassDef | ast.FunctionDef):
                text = ast.get_docstring(node) or ""
                if ">>> " in text:
                    name = f"{module}:{node.name}"
                    yield doctest.DocTestParser().get_doctest(text, {}, name, str(path), node.body[0].lineno - 1)


EXAMPLES = {example.name: example for example in find_examples()}


def test_the_contract_has_examples():
    assert {"rdzv_core.api:next_rendezvous", "rdzv_core.backend:set_state"} <= EXAMPLES.keys()


@pytest.mark.needs_torch
@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_prints_what_it_shows(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    report: list[str] = []
    results = doctest.DocTestRunner(verbose=False).run(EXAMPLES[name], out=report.append)
    assert not results.failed, "".join(report)
