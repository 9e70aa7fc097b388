"""With ``RDZV_OVERRIDE``, a job whose id is taken runs as ``ID@...``. A user who types ``ID`` may mean that job.

Such a namesake notes itself in the history of the run ``ID``.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import cache

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError, visible
from rdzv_core.runs import Overview, StoreContact, look, open_run, read_namesakes


def look_with_namesakes(backend: CoordinationBackend, contact: StoreContact) -> tuple[Overview, list[str]]:
    """Look at a run, and also return the ids of its namesakes. Its sentence names them."""
    history = cache(backend.history)
    overview = look(backend, history=history, contact=contact)
    namesakes = read_namesakes(if_readable(history))
    if namesakes:
        overview = replace(overview, sentence=f"{overview.sentence} {name_namesakes(namesakes)}")
    return overview, namesakes


def name_namesakes(namesakes: Iterable[str]) -> str:
    """Return the sentence that names these runs."""
    return f"Other jobs with this id are these runs: {visible(', '.join(sorted(namesakes)))}."


def find_live_namesakes(
    args: Namespace, overview: Overview, namesakes: Iterable[str], contact: StoreContact
) -> dict[str, Overview]:
    """If the run is lost, return the live jobs that wanted its id and run as ``ID@...``, by their full id.

    A run is lost if its nodes have all vanished without ending it. It may only be suspended, so it keeps its id. A
    killed job that is submitted again may therefore get such a longer id.
    """
    if overview.state != "lost":
        return {}

    live_namesakes = {}
    for run in namesakes:
        with open_run(args.endpoint, run, args.backend) as handler:
            namesake = look(handler.backend, contact=contact)
        if namesake.alive:
            live_namesakes[run] = namesake
    return live_namesakes


def if_readable(history: Callable[[], tuple[bytes, ...]]) -> tuple[bytes, ...]:
    """Return the entries of a history; none if it cannot be read. The present is worth showing without the past."""
    with suppress(RendezvousError):
        return history()
    return ()
