"""Runs ``epochs()``, ``steps()`` and ``enumerate()``, and saves only where a resume can go on exactly.

A *step* is a batch of ``enumerate()``, a number of ``steps()``, or an epoch without ``enumerate()``. A save comes right
before a step. So one that is due at the end of an epoch waits for the first batch of the next.

A generator cannot tell a ``break`` from an exception. So nothing here saves, or makes a collective, when it is closed.
"""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from rdzv_launcher.for_training import TrainingRefused, read_work
from rdzv_training.checkpoints.saver import Saver, Write
from rdzv_training.plain import passes
from rdzv_training.plain.loadable import AcceptedClasses
from rdzv_training.plain.moments import Moments
from rdzv_training.plain.passes import Pass
from rdzv_training.plain.records import Moment, Position, Unit, Way
from rdzv_training.plain.refusals import LastingPasses, OmittedOptimizers
from rdzv_training.plain.resuming import Resume
from rdzv_training.plain.state import State
from rdzv_training.plain.streams import watch_named_streams
from rdzv_training.plain.trees import list_leaves
from rdzv_training.plain.work import Work
from rdzv_training.plain.writing import Verdict, Writer
from rdzv_training.state.buckets import BucketOrder
from rdzv_training.state.loaders import length

logger = logging.getLogger("rdzv_core.worker")

_END = object()


class Loop:
    """One training's loop. Creating it loads the latest checkpoint. All ranks must make the same calls."""

    def __init__(self, saver: Saver, named: Mapping[str, Any], unit: Unit, numbers: range) -> None:
        self._saver = saver
        self._ranks = saver.ranks
        self._named = named
        self._unit = unit
        self._outer_exception = sys.exception()  # the whole training may run in a handler
        self._numbers = numbers

        state = State(named)
        trees, _ = state.read()
        accepted = AcceptedClasses(list_leaves(trees))
        self._moments = Moments(self._ranks, state, trees)
        self._writer = Writer(self._ranks, state, accepted)
        self._work = Work(has_optimizer=bool(state.optimizers))
        self._omitted_optimizers = OmittedOptimizers()
        self._lasting_passes = LastingPasses()

        self._number = numbers.start
        """The epoch or the step that runs, or that comes next."""
        self._at_epoch: Moment | None = None
        """None outside an epoch."""
        self._pass: Pass | None = None
        self._idle_index: int | None = None
        self._has_begun = self._is_over = self._is_unsaved = False
        self._is_in_step = False
        self._has_uncounted_step = False
        """The script has trained, and then left its loop."""
        self._verdict: Verdict | None = None
        """Of the last save."""

        self._resume = Resume(saver, named, unit, self._moments, accepted) if saver.latest_url else None
        """None once the loop has reached the saved position."""
        self._bucket_orders = {name: BucketOrder() for name in state.ddp_wrappers}
        stored_orders = self._resume.way.bucket_orders if self._resume else {}
        for name, order in self._bucket_orders.items():
            order.begin(state.ddp_wrappers[name], stored_orders.get(name, []))  # before the load: it clears gradients
        if self._resume:
            self._resume.load()
            self._numbers = self._resume.skip_numbers(numbers)
            self._idle_index = self._resume.position.idle_index

    # --- the epochs and the steps

    def run_numbers(self) -> Iterator[int]:
        """Yield the epochs or the steps that are left, and then finish."""
        if self._has_begun:
            raise RuntimeError(f"checkpoints.{self._unit}() serves one loop, which has already run.")
        self._has_begun = True
        if self._resume and not self._resume.enter_loop(self._numbers):
            self._resume = None

        with ExitStack() as stack:
            # A script may compile the step of its optimizer, and our hook must not become a part of that.
            stack.enter_context(register_optimizer_step_post_hook(torch.compiler.disable(self._note_update)))
            stack.callback(self._leave)
            if self._unit == "steps":
                stack.enter_context(self._lasting_passes.watching())
                yield from self._run_steps()
            else:
                yield from self._run_epochs()

        self._number += self._numbers.step
        self._is_over = True
        self.finish()

    def _run_steps(self) -> Iterator[int]:
        for number in self._numbers:
            self._number = number
            if self._saver.is_save_due:
                self._save_between_numbers()
            self._lasting_passes.step += 1
            self._begin_step()
            yield number
            self._end_step()

    def _run_epochs(self) -> Iterator[int]:
        for number in self._numbers:
            self._number = number
            if self._saver.is_save_due and self._pass is None:  # otherwise the next pass saves
                self._save_between_numbers()
            self._begin_epoch()
            try:
                yield number
            finally:
                self._at_epoch = None

            if self._resume:
                raise TrainingRefused(
                    f"{self._saver.latest_url} was saved within checkpoints.enumerate(), which the script no longer "
                    f"calls in epoch {self._number}. Use the same loop, or a new folder."
                )
            if self._pass is None:
                self._end_step()
            else:
                self._settle()

    def _begin_epoch(self) -> None:
        self._at_epoch = self._moments.read(State(self._named))
        self._pass = None
        self._begin_step()  # a pass takes that back

    # --- the batches

    def check_new_pass(self) -> None:
        """Raise unless the script may call ``enumerate()`` now."""
        if self._unit == "steps":
            raise RuntimeError(
                "checkpoints.enumerate() does not work with checkpoints.steps(). Use checkpoints.epochs() to train on "
                "a loader, and the builtin enumerate() to evaluate."
            )
        if self._at_epoch is None or self._pass is not None:
            raise RuntimeError(
                "checkpoints.enumerate() takes one loader in each epoch of checkpoints.epochs(), or a single loader "
                "without epochs. Use the builtin enumerate() for any other, as in an evaluation."
            )

    def run_pass(self, loader: Any, start: int) -> Iterator[tuple[int, Any]]:
        """Yield what the builtin ``enumerate()`` would, from the saved position on."""
        self.check_new_pass()
        self._is_in_step = False
        loader, bar = passes.split_bar(loader)
        resume, self._resume = self._resume, None
        this = resume.enter_pass(loader) if resume else self._start_pass(loader)
        this.batches = watch_named_streams(State(self._named), this)
        self._pass = this

        try:
            while (batch := self._fetch(this)) is not _END:
                if resume:
                    resume.check_first_batch(loader, batch)
                    resume = None

                self._begin_step()
                yield start + this.index, batch
                if not this.is_running:
                    raise RuntimeError("This checkpoints.enumerate() belongs to an epoch that has ended.")
                if self._end_step():
                    this.idle_index = this.index + 1
                this.index += 1
                if bar is not None and not bar.disable:
                    bar.update(this.index - bar.n)
            if resume:
                resume.warn_of_other_batch()
        finally:
            if this.is_running:
                self._leave()
            if bar is not None:
                bar.close()

    def _start_pass(self, loader: Any) -> Pass:
        at_start = self._moments.read(State(self._named), loader)
        had_processes = passes.has_processes(loader)
        return Pass(loader=loader, batches=iter(loader), at_start=at_start, had_processes=had_processes)

    def _fetch(self, this: Pass) -> Any:
        """Return the next batch, or ``_END``. If a save is due, it is made only if there is a batch to resume with."""
        is_idle_ahead = this.idle_index == self._idle_index
        if not self._saver.is_save_due or not self._are_all_ready(is_idle_ahead=is_idle_ahead):
            return next(this.batches, _END)

        # The fetch changes the generators and the loader, so read them before.
        loader = this.loader
        way = replace(
            self._read_way(loader), at_epoch=self._at_epoch, at_pass=this.at_start, had_processes=this.had_processes
        )
        loader_state = copy.deepcopy(loader.state_dict()) if passes.resumes_itself(loader) else None
        batch = next(this.batches, _END)
        if batch is not _END:
            position = replace(
                self._read_position(),
                batch_count=this.index,
                pass_length=length(loader),
                global_batch=passes.count_global_batch(loader, self._ranks.world),
            )
            self._save(position, replace(way, loader_state=loader_state, next_batch=passes.sum_batch(loader, batch)))
        return batch

    # --- a step

    def _note_update(self, optimizer: Any, *_arguments: Any) -> None:
        self._work.note_update(optimizer)
        self._omitted_optimizers.note_update(optimizer)

    def _begin_step(self) -> None:
        if self._omitted_optimizers.has_news:
            self._omitted_optimizers.check(State(self._named), was_in_step=False)
        self._is_in_step = self._is_unsaved = True
        self._work.begin()

    def _end_step(self) -> bool:
        """Count the step that the script has returned from. Return whether it has trained."""
        self._is_in_step = False
        has_trained = self._work.end(has_returned=True)
        if has_trained and self._verdict:
            self._verdict.give(counts=True)
            self._verdict = None
        self._count_step(has_trained=has_trained)
        return has_trained

    def _count_step(self, *, has_trained: bool) -> None:
        """Each batch counts, because a scaler may skip the step of an optimizer on one rank alone."""
        if self._omitted_optimizers.has_news:
            self._omitted_optimizers.check(State(self._named), was_in_step=True)
        if has_trained and self._work.is_between_updates:
            for order in self._bucket_orders.values():
                order.end_step()

        self._saver.count(self._saver.step + 1)
        self._saver.report(read_work())  # the script may report its compute time itself

    def _leave(self) -> None:
        """A pass or the whole loop has ended, perhaps by a ``break`` or an exception. This is no collective."""
        if self._is_in_step:
            self._is_in_step = False
            self._has_uncounted_step = self._work.end(has_returned=False)
        if self._verdict:
            self._verdict.give(counts=self._has_uncounted_step)
        if self._pass:
            self._pass.is_running = False
            self._pass.batches = iter(())  # after a break, the loader's processes end with their iterator
        self._saver.allow_pause()  # an evaluation may follow

    def _settle(self) -> None:
        """On all ranks, once the script is back after :meth:`_leave`: agree on what has happened in the last step."""
        self._leave()
        is_withdrawn = self._verdict is not None and self._verdict.is_withdrawn
        has_trained, is_withdrawn = self._ranks.are_true_on_any([self._has_uncounted_step, is_withdrawn])
        self._has_uncounted_step = False
        self._verdict = None

        if is_withdrawn:
            self._saver.end_running_save()  # that save is then due again
        if has_trained:
            self._count_step(has_trained=True)
            self._saver.allow_pause()
        if self._pass:
            idle_index = self._ranks.highest(self._pass.index + 1 if has_trained else self._pass.idle_index)
            self._idle_index = idle_index if 0 < idle_index <= self._pass.index else None

    # --- a save

    def _are_all_ready(self, *, is_idle_ahead: bool = False) -> bool:
        """On all ranks: whether the save that is due can be made now."""
        awaits_verdict = self._verdict is not None and self._verdict.is_open  # nothing has trained since that save
        return not self._ranks.is_true_on_any(is_idle_ahead or awaits_verdict or not self._work.is_between_updates)

    def _read_position(self) -> Position:
        return Position(unit=self._unit, number=self._number, idle_index=self._idle_index)

    def _read_way(self, loader: Any = None) -> Way:
        orders = {name: order.names for name, order in self._bucket_orders.items()}
        return Way(at_save=self._moments.read(State(self._named), loader), bucket_orders=orders)

    def _save_between_numbers(self) -> None:
        if self._are_all_ready():
            self._save(self._read_position(), self._read_way())

    def _save(self, position: Position, way: Way) -> None:
        self._verdict = Verdict()
        if self._saver.is_notice_due:  # no further step will run
            self._verdict.give(counts=True)
        self._saver.save_due(self._make_write(position, way, self._verdict), read_work())

    def _make_write(self, position: Position, way: Way, verdict: Verdict) -> Write:
        state, used_by = State(self._named), list(self._work.finished_optimizers)
        return partial(self._writer.save, state=state, used_by=used_by, position=position, way=way, verdict=verdict)

    def finish(self) -> None:
        """Save the state unless nothing has run since the last call, and wait for all background work."""
        if not self._is_over and sys.exception() not in (None, self._outer_exception):
            # Half a step may be done, the other ranks may be elsewhere, and a restart must not take this for the end.
            logger.warning("finish() saves nothing during an exception. To stop early, call it after the except block.")
            return

        # A resume that is left at the top of its epoch has a state that no undisturbed job had.
        if self._is_unsaved and self._resume is None:
            self._settle()
            self._saver.note_change()
        self._is_unsaved = False

        verdict = Verdict()
        verdict.give(counts=True)
        position = replace(self._read_position(), has_left=not self._is_over)
        self._saver.finish(self._make_write(position, self._read_way(), verdict))
        self._writer.release()
