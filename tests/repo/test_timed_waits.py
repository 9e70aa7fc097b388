"""CPython's ``SimpleQueue.get(timeout=...)`` blocks forever if its time is over before it first sleeps."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_no_source_waits_on_a_simple_queue_with_a_timeout():
    texts = {path: path.read_text() for at in ("rdzv_core", "plugins/*/src") for path in ROOT.glob(f"{at}/**/*.py")}
    assert not [path for path, text in texts.items() if "SimpleQueue" in text and ".get(timeout=" in text]
