"""Lets a launcher under ``RDZV_OVERRIDE`` go to another run, if its id is another job's, or its job is elsewhere."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.events import Event, NodeLeft, OtherJobFound, RoundAwaited
from rdzv_launcher.handler import TorchrunHandler
from rdzv_launcher.private_torch import agent

FIRST_PAUSE, LONGEST_PAUSE = 0.5, 5.0
"""Seconds between two looks for nodes that spell the master differently. They must meet before the last call ends."""


class RunSwitchingHandler(torch_api.RendezvousHandler):  # type: ignore[misc] # torch has no types here
    """Passes all calls to the handler of one run. Until its first round, that may change.

    Args:
        find: Returns the id of the run that this job should use now.
        build: Returns the handler for a run id.
        same_runs: The ids that the job has with each spelling of its master.
    """

    def __init__(
        self, find: Callable[[], str], build: Callable[[str], TorchrunHandler], same_runs: Collection[str] = ()
    ) -> None:
        self._find, self._build = find, build
        self._same_runs = same_runs
        self._tried: list[str] = []
        self._has_met, self._must_move = threading.Event(), threading.Event()
        self._handler = self._enter(find())

    def next_rendezvous(self) -> Any:
        """Wait for a round. If the run refuses this node, or the job's other nodes are in another one, go there."""
        caller = agent.calling_agent()
        while not self._has_met.is_set():
            unwrap = agent.keep_methods(caller)
            try:
                info = self._handler.next_rendezvous()
            except torch_api.RendezvousError as error:
                if not (isinstance(error, torch_api.RendezvousStateError) or self._must_move.is_set()):
                    raise
                if (run_id := self._find()) in self._tried and not self._must_move.is_set():
                    raise
                self._handler.shutdown()
            else:
                self._has_met.set()
                return info
            unwrap()
            self._handler = self._enter(run_id)
        return self._handler.next_rendezvous()

    def _enter(self, run_id: str) -> TorchrunHandler:
        self._tried.append(run_id)
        handler = self._build(run_id)
        self._must_move = threading.Event()
        lookout = _Lookout(
            self._find,
            # A node may go back to another spelling, because an older node has come there.
            stays_for={run_id, *(tried for tried in self._tried if tried not in self._same_runs)},
            keeps_looking=run_id in self._same_runs,
            has_met=self._has_met,
            must_move=self._must_move,
            handler=handler,
        )
        handler.observe(lookout.hear)
        return handler

    def get_backend(self) -> str:
        """Return the name that the launcher has asked for."""
        return self._handler.get_backend()

    def get_run_id(self) -> str:
        """Return the id that the job's owner knows. It is the same in each run."""
        return self._handler.get_run_id()

    @property
    def use_agent_store(self) -> bool:
        """Whether workers use the agents' store."""
        return self._handler.use_agent_store

    def num_nodes_waiting(self) -> int:
        """Return the number of waiting and lost nodes."""
        return self._handler.num_nodes_waiting()

    def is_closed(self) -> bool:
        """Whether the run is closed."""
        return self._handler.is_closed()

    def set_closed(self) -> None:
        """Close the run."""
        self._handler.set_closed()

    def shutdown(self) -> bool:
        """Leave the run, and close it if the job has ended."""
        return self._handler.shutdown()


class _Lookout:
    """While a node waits for its first round in one run: looks again, and ends the wait if another run is better."""

    def __init__(
        self,
        find: Callable[[], str],
        *,
        stays_for: Collection[str],
        keeps_looking: bool,
        has_met: threading.Event,
        must_move: threading.Event,
        handler: TorchrunHandler,
    ) -> None:
        self._find = find
        self._stays_for = stays_for
        self._keeps_looking = keeps_looking
        self._has_met = has_met
        self._must_move = must_move
        self._interrupt = weakref.WeakMethod(handler.interrupt)  # a handler that is dropped must leave its run
        self._has_left = threading.Event()
        self._thread: threading.Thread | None = None

    def hear(self, event: Event) -> None:
        """Take an event of the node. Another job may have begun or ended just after its first look."""
        if isinstance(event, NodeLeft):
            self._has_left.set()
        is_looking = self._keeps_looking and self._thread is not None
        if isinstance(event, OtherJobFound | RoundAwaited) and not is_looking:
            self._thread = threading.Thread(target=self._look, name="rdzv-moving", daemon=True)
            self._thread.start()

    def _look(self) -> None:
        pause = FIRST_PAUSE
        while not self._has_met.is_set():
            with suppress(torch_api.RendezvousError):
                if self._find() not in self._stays_for:
                    self._end_wait()
                    return
            if not self._keeps_looking or self._has_left.wait(pause):
                return
            pause = min(2 * pause, LONGEST_PAUSE)

    def _end_wait(self) -> None:
        interrupt = self._interrupt()
        if interrupt is not None and not self._has_met.is_set():
            self._must_move.set()
            interrupt()
