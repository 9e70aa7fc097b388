"""Lets a launcher under ``RDZV_OVERRIDE`` go to another run, if the one with its id belongs to another job."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.events import Event, OtherJobFound, RoundAwaited
from rdzv_launcher.handler import TorchrunHandler
from rdzv_launcher.private_torch import agent


class RunSwitchingHandler(torch_api.RendezvousHandler):  # type: ignore[misc] # torch has no types here
    """Passes all calls to the handler of one run. Until its first round, that may change.

    Args:
        find: Returns the id of the run that this job should use now.
        build: Returns the handler for a run id.
    """

    def __init__(self, find: Callable[[], str], build: Callable[[str], TorchrunHandler]) -> None:
        self._find, self._build = find, build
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
        find, tried, has_met, must_move = self._find, self._tried, self._has_met, threading.Event()
        self._must_move, interrupt = must_move, weakref.WeakMethod(handler.interrupt)

        def look_again() -> None:
            """Another job may have begun or ended just after the look of this node."""
            with suppress(torch_api.RendezvousError):
                if find() not in tried and not has_met.is_set() and (stop := interrupt()):
                    must_move.set()
                    stop()

        def hear(event: Event) -> None:
            if isinstance(event, OtherJobFound | RoundAwaited) and not has_met.is_set():
                threading.Thread(target=look_again, name="rdzv-moving", daemon=True).start()

        handler.observe(hear)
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
