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
from rdzv_launcher.supervisor.signals import LeaveSignals

FIRST_PAUSE = 0.1
LONGEST_PAUSE = 5.0
"""Seconds between two searches for nodes that spell the master differently. All must meet within the last call."""


class RunSwitchingHandler(torch_api.RendezvousHandler):  # type: ignore[misc] # torch has no types here
    """Passes all calls to the handler of one run. Until its first round, that may change.

    Args:
        search: Finds the run that this job should use now.
        build: Returns the handler for a run id.
        alias_run_ids: The ids that the job has with each alias of its master.
    """

    def __init__(
        self, search: RunSearch, build: Callable[[str], TorchrunHandler], alias_run_ids: Collection[str]
    ) -> None:
        self._search = search
        self._build = build
        self._alias_run_ids = alias_run_ids
        self._tried_runs: list[str] = []
        self._has_had_round = False
        self._enter_run(self._find_run())

    def next_rendezvous(self) -> Any:
        """Wait for a round. If the run refuses this node, or the job's other nodes are in another one, go there."""
        caller = agent.calling_agent()
        while not self._has_had_round:
            # The handler wraps methods of the agent when it joins. If we go to another run, we must undo that.
            restore_agent = agent.keep_methods(caller)
            try:
                info = self._handler.next_rendezvous()
            except torch_api.RendezvousError as error:
                run_id = self._find_run_after(error)
                if run_id is None:
                    raise
            else:
                self._has_had_round = True
                return info

            # The join has failed, and there is another run to try.
            self._handler.leave_for(run_id)
            restore_agent()
            self._enter_run(run_id)
        return self._handler.next_rendezvous()

    def _find_run(self) -> str:
        # The search may wait for the store for minutes. A signal must end that wait too, but there is no run to leave.
        signals = LeaveSignals(leave=lambda _reason, _kind: None)
        with signals.handle_unhandled(), torch_errors():
            run_id = self._search.find_first()
        signals.restore()
        return run_id

    def _find_run_after(self, error: Exception) -> str | None:
        """Return the run to try after a join has failed; None if the error ends the launcher."""
        run_to_switch_to = self._watcher.run_to_switch_to
        if run_to_switch_to is not None:  # the watcher has interrupted the join for that run
            return run_to_switch_to

        # This is the error of a run that belongs to another job. No other run would help against any other error.
        was_refused = isinstance(error, torch_api.RendezvousStateError)
        if not was_refused:
            return None

        # Another job may have taken the run just after our search, so search again. If that finds only a run that
        # this node has tried before, give up: that run would refuse the node again.
        run_id = self._find_run()
        return None if run_id in self._tried_runs else run_id

    def _enter_run(self, run_id: str) -> None:
        """Build the handler for this run, and a watcher that looks for the job in other runs while the node waits.

        Nodes of one job that spell the master's address differently may wait in different ones of ``_alias_run_ids``.
        """
        self._tried_runs.append(run_id)
        self._handler = self._build(run_id)

        # The node does not return to a run that it has left, unless that run is only another alias of its master.
        # It may have to return to such a run, because the job's other nodes may have begun a round there since.
        abandoned_runs = {tried for tried in self._tried_runs if tried not in self._alias_run_ids}
        self._watcher = _RunWatcher(
            partial(self._search.find, run_id),
            ignored_runs={run_id, *abandoned_runs},
            has_other_aliases=run_id in self._alias_run_ids,
            handler=self._handler,
        )
        self._handler.observe(self._watcher.observe)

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


class _RunWatcher:
    """While a node waits for its first round in one run: searches again, and ends the wait to switch to another.

    Args:
        find: Returns the run that the job should use now.
        ignored_runs: The node does not move to one of these.
        has_other_aliases: Nodes of this job may wait in the run of another alias. No event shows that, so the
            watcher then polls.
        handler: That of the run in which the node waits.
    """

    def __init__(
        self,
        find: Callable[[], str],
        *,
        ignored_runs: Collection[str],
        has_other_aliases: bool,
        handler: TorchrunHandler,
    ) -> None:
        self._find = find
        self._ignored_runs = ignored_runs
        self._has_other_aliases = has_other_aliases
        # The reference is weak, because a handler leaves its run when the program drops it.
        self._interrupt = weakref.WeakMethod(handler.interrupt)
        self._stopped = threading.Event()
        self._is_polling = False
        self.run_to_switch_to: str | None = None
        """Set before the wait is ended."""

    def observe(self, event: Event) -> None:
        """At an event of this node, start or stop searching for another run in which the node should wait.

        Other nodes of the job may be in the run for another *alias*: another name or address of the same master.
        A search waits for the store, so it runs in a thread.
        """
        match event:
            case RoundCompleted() | NodeLeft():  # the node has got its first round, or has left
                self._stopped.set()
            case NodeSpare() if self._has_other_aliases:
                # A round runs here, so the job has begun under this alias, and polling would find no other run.
                self._stopped.set()
            case NodeJoining() if self._has_other_aliases and not self._is_polling:  # the wait begins
                self._is_polling = True
                threading.Thread(target=self._poll, name="rdzv-moving", daemon=True).start()
            case OtherJobFound() | RoundAwaited() | StoreBack() if not self._stopped.is_set():
                # Each of these events suggests that the last search is out of date: the run has another job, the node
                # has waited for a while, or the store answers again after an outage.
                threading.Thread(target=self._search_once, name="rdzv-moving", daemon=True).start()

    def _poll(self) -> None:
        pause = FIRST_PAUSE
        while not self._stopped.wait(pause):
            self._search_once()
            pause = min(2 * pause, LONGEST_PAUSE)

    def _search_once(self) -> None:
        """Search, and if the node belongs in another run, interrupt the node's join so that it goes there."""
        with suppress(RendezvousError):  # if the store is away, the join itself reports that
            run_id = self._find()
            interrupt = self._interrupt()  # None if the handler has been dropped
            if run_id in self._ignored_runs:  # the node is in that run already, or has left it for good
                return
            # During the search, the handler may have been dropped, or the wait for its first round may have ended.
            if interrupt is None or self._stopped.is_set():
                return

            self._stopped.set()
            self.run_to_switch_to = run_id
            interrupt()
