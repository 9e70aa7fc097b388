"""Does the main thread of a worker move through its program, or does it only poll?"""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from rdzv_core.worker import motion


@pytest.mark.parametrize(
    ("module", "moves"),
    [
        ("queue", False),
        ("threading", False),
        ("socket", True),
        ("ssl", True),
        ("http.client", True),
        ("urllib.request", True),
    ],
)
def test_a_loop_that_uses_no_cpu_polls_unless_it_waits_for_the_network(monkeypatch, module: str, moves: bool):
    """A download is such a loop too, and it gets further with each turn."""
    clock = SimpleNamespace(monotonic=itertools.count().__next__, pthread_getcpuclockid=int, clock_gettime=lambda _: 0)
    monkeypatch.setattr(motion, "time", clock)
    monkeypatch.setattr(motion, "_Probe", lambda: SimpleNamespace(has_run=lambda: True))
    monkeypatch.setattr(motion, "_is_runnable", lambda: False)
    watched = motion.Motion()
    library = {"__name__": module}
    exec("def wait(look): return look()", library)
    # The sampler's thread sees the frames from the library's outwards.
    frames = watched._frames
    monkeypatch.setattr(
        watched, "_frames", lambda: [*itertools.dropwhile(lambda f: f.f_globals is not library, frames())]
    )

    answers = []
    while True:
        answers.append(library["wait"](watched.has_moved))
        if len(answers) == 3:
            break

    assert answers == [True, moves, moves]
