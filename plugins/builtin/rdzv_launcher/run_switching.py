"""Lets a launcher under ``RDZV_OVERRIDE`` go to another run, if its id is another job's, or its job is elsewhere."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any

from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.errors import RendezvousError
from rdzv_core.events import (
    Event,
    NodeJoining,
    NodeLeft,
    NodeSpare,
    OtherJobFound,
    RoundAwaited,
    RoundCompleted,
    StoreBack,
)
from rdzv_launcher.handler import TorchrunHandler
from rdzv_launcher.launch.run_search import RunSearch
from rdzv_launcher.private_torch import agent
from rdzv_launcher.private_torch.torch_errors import torch_errors

FIRST_PAUSE, LONGEST_PAUSE = 0.1, 5.0
"""Seconds between two looks for nodes that spell the master differently. They must meet before the last call ends."""


class RunSwitchingHandler(torch_api.RendezvousHandler):  # type: ignore[misc] # torch has no types here
    """Passes all calls to the handler of one run. Until its first round, that may change.

    Args:
        search: Finds the run that this job should use now.
        build: Returns the handler for a run id.
        same_runs: The ids that the job has with each spelling of its master.
    """

    def __init__(self, search: RunSearch, build: Callable[[str], TorchrunHandler], same_runs: Collection[str]) -> None:
        self._search = search
        self._build = build
        self._same_runs = same_runs
        self._tried: list[str] = []
        self._has_met = False
        self._enter(self._find())

    def next_rendezvous(self) -> Any:
        """Wait for a round. If the run refuses this node, or the job's other nodes are in another one, go there."""
        caller = agent.calling_agent()
        while not self._has_met:
            unwrap = agent.keep_methods(caller)
            try:
                info = self._handler.next_rendezvous()
            except torch_api.RendezvousError as error:
                run_id = self._lookout.better_run
                if run_id is None and isinstance(error, torch_api.RendezvousStateError):
                    run_id = self._find_untried()
                if run_id is None:
                    raise
            else:
                self._has_met = True
                return info
            self._handler.leave_for(run_id)
            unwrap()
            self._enter(run_id)
        return self._handler.next_rendezvous()

    def _find(self) -> str:
        with torch_errors():
            return self._search.find_first()

    def _find_untried(self) -> str | None:
        run_id = self._find()
        return None if run_id in self._tried else run_id

    def _enter(self, run_id: str) -> None:
        self._tried.append(run_id)
        self._handler = self._build(run_id)
        self._lookout = _Lookout(
            partial(self._search.find, run_id),
            # A node may go back to another spelling, because an older node has come there.
            stays_for={run_id, *(tried for tried in self._tried if tried not in self._same_runs)},
            keeps_looking=run_id in self._same_runs,
            handler=self._handler,
        )
        self._handler.observe(self._lookout.hear)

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
        self, find: Callable[[], str], *, stays_for: Collection[str], keeps_looking: bool, handler: TorchrunHandler
    ) -> None:
        self._find = find
        self._stays_for = stays_for
        self._keeps_looking = keeps_looking
        self._interrupt = weakref.WeakMethod(handler.interrupt)  # a handler that is dropped must leave its run
        self._is_over = threading.Event()
        self._has_begun = False
        self.better_run: str | None = None
        """Set before the wait is ended."""

    def hear(self, event: Event) -> None:
        """Take an event of the node. Another job may have begun or ended just after its first look."""
        if isinstance(event, RoundCompleted | NodeLeft) or (self._keeps_looking and isinstance(event, NodeSpare)):
            self._is_over.set()
        elif self._keeps_looking and isinstance(event, NodeJoining) and not self._has_begun:
            self._has_begun = True
            threading.Thread(target=self._keep_looking, name="rdzv-moving", daemon=True).start()
        elif isinstance(event, OtherJobFound | RoundAwaited | StoreBack) and not self._is_over.is_set():
            threading.Thread(target=self._look, name="rdzv-moving", daemon=True).start()

    def _keep_looking(self) -> None:
        pause = FIRST_PAUSE
        while not self._is_over.wait(pause):
            self._look()
            pause = min(2 * pause, LONGEST_PAUSE)

    def _look(self) -> None:
        with suppress(RendezvousError):
            run_id = self._find()
            interrupt = self._interrupt()
            if run_id not in self._stays_for and interrupt is not None and not self._is_over.is_set():
                self._is_over.set()
                self.better_run = run_id
                interrupt()
