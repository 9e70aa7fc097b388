"""The handler that torch's agent uses. It only connects the parts of the launcher with torch's interface."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.distributed.elastic.agent.server import SimpleElasticAgent
from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.api import Observers
from rdzv_core.events import EventSink
from rdzv_engine.for_launcher import DynamicRendezvousHandler, Relay
from rdzv_launcher.barriers.arrival import Shared
from rdzv_launcher.barriers.joining import Joining
from rdzv_launcher.comparison import Comparison, reread_script
from rdzv_launcher.launch.arguments import check_without_agent
from rdzv_launcher.launch.gloo import GlooInterface
from rdzv_launcher.launch.override import Override
from rdzv_launcher.launch.preparation import prepare_launch
from rdzv_launcher.launch.script import Script, find_script
from rdzv_launcher.private_torch import agent, assumptions
from rdzv_launcher.private_torch.torch_errors import log_last_line, torch_errors
from rdzv_launcher.rules.supervise import Exit
from rdzv_launcher.sampling.monitor import carry_out, create_watchers
from rdzv_launcher.supervisor.leaving import Leaving, ending, leave_at_signal
from rdzv_launcher.supervisor.preemption import TERMINATED, Preemption, terminated
from rdzv_launcher.supervisor.rounds import Rounds, SteeredRounds, agents_failure
from rdzv_launcher.supervisor.signals import LeaveSignals
from rdzv_launcher.watchers.restart_warning import RestartWarning


class TorchrunHandler(torch_api.RendezvousHandler):  # type: ignore[misc] # torch has no types here
    """Our handler, with torch's interface.

    Args:
        handler: Our handler.
        name: The name given as ``--rdzv-backend``; torch checks ``get_backend()``.
        has_default_id: The user gave no run id, so another job may have the same.
        override: What ``RDZV_OVERRIDE`` has changed, if the launcher has asked for a backend of torch.
        clock: Monotonic seconds.
    """

    def __init__(
        self,
        handler: DynamicRendezvousHandler,
        name: str,
        *,
        has_default_id: bool = False,
        override: Override | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._handler, self._name, self._override = handler, name, override
        self._undo = ExitStack()
        self._prepare = partial(prepare_launch, stack=self._undo, override=override, has_default_id=has_default_id)
        self._relay: Relay | None = None
        self._comparison: Comparison | None = None
        self._gloo = GlooInterface()
        self._watchers = create_watchers(handler)
        if override and (instead := override.describe_alternative(handler.options, agent.max_restarts())):
            self._watchers.append(RestartWarning(handler.options, instead))
        self._joining = Joining(handler, clock)
        self._preemption = Preemption(handler, clock)
        self._signals = LeaveSignals(partial(leave_at_signal, handler), self._take_sigterm)
        self._leaving = Leaving(handler, self._let_go)
        self._rounds = self._rounds_of(None)
        self._callers_error = sys.exc_info()[1]
        """A program may start a job in an ``except`` block. That exception says nothing about the job."""

    def get_backend(self) -> str:
        """Return the name given as ``--rdzv-backend``."""
        return self._name

    def get_run_id(self) -> str:
        """Return the id of the run."""
        return self._override.run_id if self._override else self._handler.get_run_id()

    @property
    def use_agent_store(self) -> bool:
        """Whether workers use the agents' store."""
        return self._handler.use_agent_store

    def next_rendezvous(self) -> Any:
        """Wait for a round with this node; see :meth:`DynamicRendezvousHandler.next_rendezvous`."""
        self._signals.wrap()
        self._callers_error = sys.exc_info()[1]
        self._rounds.end()
        self._serve(agent.calling_agent())
        if self._preemption.sigterm_at is not None:
            self._handler.leave(TERMINATED, kind="preempted")
            raise terminated()
        self._preemption.watch_command()
        with self._signals.handle_unhandled(), torch_errors(self._handler):
            try:
                info = self._joining.join(self._shared)
            except BaseException:
                self._handler.abandon()
                raise
        os.environ["RDZV_ROUND"] = str(self._handler.round)  # for the workers
        bootstrap = info.bootstrap_store_info
        assert bootstrap is not None  # our handler always sets it
        if self._comparison is not None and info.world_size > 1:
            is_typed = bool(getattr(self._rounds.agent.get_worker_group().spec, "local_addr", None))
            members = [bootstrap.master_addr, *self._comparison.addresses]
            self._gloo.choose(self._handler.local_addr, members, is_typed=is_typed)
        if self._relay is not None:
            self._relay.target = bootstrap.master_addr, bootstrap.master_port
        return torch_api.RendezvousInfo(
            self._rounds.begin(info),
            info.rank,
            info.world_size,
            torch_api.RendezvousStoreInfo(bootstrap.master_addr, bootstrap.master_port),
        )

    def num_nodes_waiting(self) -> int:
        """Return the number of waiting and lost nodes. If there are any, torch's agent stops its workers."""
        if not self._wraps_start:
            self._signals.wrap()
        return self._rounds.count_waiting()

    def is_closed(self) -> bool:
        """Whether the run is closed."""
        with torch_errors():
            return self._handler.is_closed()

    def set_closed(self) -> None:
        """Close the run."""
        with torch_errors():
            self._handler.set_closed()

    def shutdown(self) -> bool:
        """Leave the run, and close it if the job has ended. Returns soon.

        Raises:
            SystemExit: torchrun would exit with 0, but the job has not succeeded. A library gets an error of torch's.
        """
        error = None if sys.exc_info()[1] is self._callers_error else sys.exc_info()[1]
        outcome, reason = ending(error, self._rounds.state_of_workers or agent.final_state())
        supervision = self._rounds.current
        if outcome == "success" and supervision is not None:
            self._rounds.await_outcome()  # if the agent has no exit barrier
            assert isinstance(supervision.end, Exit)
            if supervision.end.status and (error := self._leaving.as_ordered(supervision, supervision.end)):
                log_last_line(error)
                raise error
        if outcome == "failed" and self._preemption.sigterm_at is not None:
            raise self._leaving.after_sigterm()  # a scheduler may have sent it to the workers too
        if outcome == "failed":
            return self._leaving.after_failure(error, (supervision and supervision.failure) or agents_failure(), reason)
        was_heard = self._leaving.leave(outcome, reason)
        log_last_line(error)
        return was_heard

    def observe(self, events: EventSink) -> None:
        """Pass the events of this node to one more sink."""
        self._handler.observe(Observers(events=events))

    def interrupt(self) -> None:
        """From another thread: end the wait for a round with an error."""
        self._handler.abandon()

    def leave_for(self, run_id: str) -> None:
        """Leave this run before its first round, because the job has another one."""
        self._leaving.leave(None, f"its job is in run '{run_id}'")

    def _serve(self, caller: Any) -> None:
        """Get to know the agent that calls; None is a program without one."""
        self._handler.note_launcher()
        if caller is None and not self._handler.round:
            check_without_agent(self._handler.options)
        if caller is self._rounds.agent:
            return
        self._rounds.close()
        self._rounds = self._rounds_of(caller)
        self._comparison = None
        if caller is not None:
            self._comparison = self._compare(caller.get_worker_group().spec)
            self._relay = self._prepare(self._handler, caller)
            if self._override is not None:
                self._preemption.watch_parent()

    def _compare(self, spec: Any) -> Comparison:
        script = Script(find_script(spec))
        self.observe(partial(reread_script, script))
        return Comparison(self._handler, script, spec.local_world_size)

    def _rounds_of(self, caller: Any) -> Rounds:
        is_known, preemption = isinstance(caller, SimpleElasticAgent), self._preemption
        kind = SteeredRounds if is_known and assumptions.MONITOR.holds else Rounds
        rounds = kind(self._handler, caller, self._watchers, lambda: preemption.sigterm_at)
        if isinstance(rounds, SteeredRounds):
            agent.wrap_method(caller, "_monitor_workers", partial(rounds.check_workers, self._leaving.as_ordered))
        self._wraps_start = is_known and assumptions.START.holds
        if self._wraps_start:
            agent.wrap_method(caller, "_start_workers", self._start_workers)
        return rounds

    def _start_workers(self, start: Callable[[Any], Any], group: Any) -> Any:
        with self._signals.held_back():
            ids = self._rounds.start_workers(start, group)
        if self._comparison is not None and self._rounds.has_ranks:
            self._comparison.compare(group.group_rank, group.group_world_size, group.workers[0].world_size)
        return ids

    def _shared(self) -> list[Shared]:
        shared: list[Shared] = [] if self._comparison is None else [self._comparison]
        if self._handler.round > 1:
            shared += self._watchers
        return shared

    def _take_sigterm(self) -> bool:
        """Return whether the node stays."""
        stays = self._preemption.outlives_sigterm(self._rounds.work)
        self._rounds.explain_sigterm(is_notice=stays)
        if not stays:
            self._preemption.end_at_sigterm()
        return stays

    def _let_go(self) -> None:
        self._preemption.close()
        self._undo.close()
        self._gloo.close()
        self._rounds.close()
        self._signals.restore()
        for watcher in self._watchers:
            carry_out(watcher.close(), self._handler)
