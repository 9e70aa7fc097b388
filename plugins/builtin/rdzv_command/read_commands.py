"""The commands that read runs."""

from __future__ import annotations

import select
import sys
import time
from argparse import ArgumentParser, Namespace
from concurrent.futures import wait
from dataclasses import asdict, replace
from functools import cache
from typing import Any

from rdzv_command.namesakes import find_successors, if_readable, look_with_namesakes, name_namesakes
from rdzv_command.parser import Action, add_store_arguments
from rdzv_command.screen import account_lines, print_json, print_lines, run_table, screen
from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousConnectionError, RendezvousError, visible
from rdzv_core.kit.dialling import in_thread
from rdzv_core.runs import Account, Overview, look, open_run, read_account, read_events, read_namesakes, sentences

SECONDS = 1.0
"""Between two looks of ``rdzv watch``."""

DOUBT_SECONDS = 1.0
"""How long ``rdzv show`` tries to list a store that lacks the run. A wrong endpoint fails at once."""


def list_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv list``."""
    add_store_arguments(parser, json=True)
    parser.add_argument("-a", "--all", action="store_true", help="include ended runs that still have a history")
    return _list


def _list(given: Namespace) -> None:
    with open_run(given.endpoint, "rdzv", given.backend) as handler:
        runs = handler.backend.runs()
        if runs is None:
            raise ValueError(f"The backend '{handler.get_backend()}' cannot list its runs. `rdzv show RUN` shows one.")
        ended = handler.backend.remembered_runs() if given.all else ()
        if ended is None:
            sys.stderr.write(f"rdzv: the backend '{handler.get_backend()}' cannot list the runs that have ended\n")
        found = {run: _look_at_listed(given, run, handler.backend) for run in sorted({*runs, *(ended or ())})}
    # The history of an unknown run holds only the notes of its namesakes.
    found = {run: (seen, account) for run, (seen, account) in found.items() if run in runs or seen.state != "unknown"}
    if given.json:
        print_json([{"run": run, **asdict(seen), "nodes": len(seen.nodes)} for run, (seen, _) in found.items()])
    elif found:
        print_lines(run_table(found))
    else:
        sys.stderr.write(f"rdzv: there are no runs{'' if given.all else '; --all lists those that have ended'}\n")


def _look_at_listed(given: Namespace, run: str, store: CoordinationBackend) -> tuple[Overview, Account | None]:
    """One run that cannot be read does not end the list. A store that no longer answers does."""
    try:
        with open_run(given.endpoint, run, given.backend) as handler:
            history = cache(handler.backend.history)
            seen, entries = look(handler.backend, history=history), () if given.json else if_readable(history)
            return seen, read_account(entries, time.time() if seen.alive else None)
    except (RendezvousError, ValueError) as error:
        store.runs()
        return Overview(state="unreadable", sentence=visible(str(error)), nodes=()), None


def show_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv show``."""
    add_store_arguments(parser, run=True, json=True)
    return _show


def _show(given: Namespace) -> int:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        run, seen = _look_at_meant_run(given, handler.backend)
        if seen.state == "unknown":
            seen = replace(seen, sentence=seen.sentence + _doubt_on_store(handler.backend))
    if given.json:
        print_json({"run": run, **asdict(seen)})
    else:
        sys.stdout.write("\n".join(screen(run, seen)) + "\n")
    return int(seen.state in ("unknown", "unreadable"))


def _look_at_meant_run(given: Namespace, backend: CoordinationBackend) -> tuple[str, Overview]:
    """Return id and state of the given run. If that is lost and has one successor, return those of the successor."""
    seen, namesakes = look_with_namesakes(backend)
    successors = find_successors(given, seen, namesakes)
    if len(successors) != 1:
        return given.run, seen
    run, successor = successors.popitem()
    return run, replace(successor, sentence=f"{successor.sentence} It is shown because run '{given.run}' is lost.")


def _doubt_on_store(store: CoordinationBackend) -> str:
    """A mistyped endpoint may look like an empty store until its runs are listed."""
    listing = in_thread(store.runs)
    if wait([listing], DOUBT_SECONDS).done and (error := listing.exception()):
        return f" The backend's runs cannot be listed either: {visible(str(error))}"
    return ""


def watch_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv watch``."""
    add_store_arguments(parser, run=True)
    return _watch


def _watch(given: Namespace) -> None:
    in_place, last = sys.stdout.isatty(), None
    reader = select.poll()
    reader.register(sys.stdout.fileno(), 0)  # tells when nobody reads any more, as after `| head`
    with open_run(given.endpoint, given.run, given.backend) as handler:
        while True:
            try:
                lines = screen(*_look_at_meant_run(given, handler.backend))
            except RendezvousConnectionError as error:
                if error.permanent and last is None:
                    raise
                lines = [str(error)]
            if in_place:
                sys.stdout.write("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines) + "\x1b[J")
            elif lines != last:
                sys.stdout.write("\n".join(lines) + "\n\n")
            sys.stdout.flush()
            last = lines
            if reader.poll(1000 * SECONDS):
                raise BrokenPipeError


def history_command(parser: ArgumentParser) -> Action:
    """Declare ``rdzv history``."""
    add_store_arguments(parser, run=True, json=True)
    return _history


def _history(given: Namespace) -> int:
    with open_run(given.endpoint, given.run, given.backend) as handler:
        entries = handler.backend.history()
        seen = look(handler.backend, history=lambda: entries)
    has_nodes = seen.alive > 0 or seen.state == "unreadable"
    events = list(read_events(entries, has_nodes=has_nodes))
    account = read_account(entries, time.time() if has_nodes else None)
    told = zip(events, sentences(events), strict=True)
    if given.json:
        listed = [{**event.to_dict(), "sentence": sentence} for event, sentence in told]
        print_json([*listed, _as_entry(account, listed[-1])] if account and listed else listed)
    elif events:
        print_lines(f"{visible(event.at)}  {sentence}" for event, sentence in told)
        print_lines(account_lines(account) if account else ())
    elif seen.state == "unreadable":
        sys.stderr.write(f"rdzv: {seen.sentence}\n")
    else:
        sys.stderr.write(f"rdzv: there is no history of run '{given.run}', or the backend keeps none\n")
    if namesakes := read_namesakes(entries):
        sys.stdout.flush()
        sys.stderr.write(f"rdzv: {name_namesakes(namesakes)}\n")
    return int(not events)


def _as_entry(account: Account, last: dict[str, Any]) -> dict[str, Any]:
    """Programs that read the list may take its last element for the last event, and expect its fields."""
    return {**last, "event": "account", "level": "INFO", "node_id": "", **account.to_dict()}
