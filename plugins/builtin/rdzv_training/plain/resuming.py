"""Leads a loop back to the position of its checkpoint.

A resume enters the interrupted epoch at its top, so the code above the pass runs again. What that code changes in the
state is restored a second time when the pass begins.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.checkpoints.saver import Saver
from rdzv_training.plain import passes
from rdzv_training.plain.loadable import AcceptedClasses
from rdzv_training.plain.moments import Moments
from rdzv_training.plain.passes import Pass
from rdzv_training.plain.reading import Reader
from rdzv_training.plain.records import Moment, Unit
from rdzv_training.plain.state import State
from rdzv_training.plain.streams import omit_arrived_streams
from rdzv_training.state.loaders import start_pass

logger = logging.getLogger("rdzv_core.worker")


class Resume:
    """All ranks call its methods in their order. Creating it changes no object, and raises if the script is unfit."""

    def __init__(
        self, saver: Saver, named: Mapping[str, Any], unit: Unit, moments: Moments, accepted: AcceptedClasses
    ) -> None:
        self._saver = saver
        self._world = saver.ranks.world
        self._named = named
        self._moments = moments
        self._reader = Reader(saver, State(named), accepted)
        self.position = self._reader.record.position
        self.way = self._reader.record.way

        if self.position.unit != unit:
            raise TrainingRefused(
                f"{saver.latest_url} is from a loop over {self.position.unit}, and the script loops over {unit}. Use "
                "the same loop, or a new folder."
            )

    def load(self) -> None:
        """Load the script's objects."""
        self._reader.load(State(self._named))
        if not self._reader.is_same_world:
            self._warn(
                f"The number of workers has changed from {self._reader.record.world} to {self._world}. All take rank "
                "0's buffers and values, and generators that differ between the ranks get new seeds."
            )

    def skip_numbers(self, numbers: range) -> range:
        """Return the epochs or the steps that are not done."""
        if self.position.has_left:
            self._warn("The script has left its loop and called finish(), so this training goes no further.")
            return numbers[:0]

        done = range(numbers.start, self.position.number, numbers.step)
        return numbers[len(done) :]

    def enter_loop(self, numbers: range) -> bool:
        """Prepare for the first of the numbers that are left. Return whether :meth:`enter_pass` must follow."""
        if self.position.batch_count is None:
            self._restore(self.way.at_save)
            return False

        if self.position.number in numbers[:1]:
            self._restore(self.way.at_epoch)
            return True

        # The script's range no longer has the interrupted epoch.
        self._reader.load_again(State(self._named))
        self._restore(self.way.at_save)
        return False

    def enter_pass(self, loader: Any) -> Pass:
        """Return the rest of the interrupted pass."""
        self._reader.load_again(State(self._named))
        self._restore(self.way.at_pass, loader)
        at_start = self._moments.read(State(self._named), loader)

        had_processes = self.way.had_processes
        if passes.resumes_itself(loader):
            self._require_loader_state()
            index = self.position.batch_count or 0
            loader.load_state_dict(self.way.loader_state)
            batches = start_pass(loader)
        else:
            index = passes.count_done_batches(self.position, loader, self._world)
            batches = passes.resume(loader, index, had_processes=had_processes)
        self._restore(omit_arrived_streams(self.way.at_save, State(self._named)), loader)

        global_batch = passes.count_global_batch(loader, self._world)
        if global_batch and self.position.global_batch not in (0, global_batch):
            self._warn(f"The global batch was {self.position.global_batch:,} samples, and is {global_batch:,} now.")

        return Pass(
            loader=loader,
            batches=batches,
            at_start=at_start,
            had_processes=had_processes,
            index=index,
            idle_index=index,
        )

    def check_first_batch(self, loader: Any, batch: Any) -> None:
        """Warn if it is not the batch that was due. That is no refusal, because a user may have changed the data."""
        expected = self.way.next_batch if self._reader.is_same_world else None
        if expected is not None and passes.sum_batch(loader, batch) not in (None, expected):
            self.warn_of_other_batch()

    def warn_of_other_batch(self) -> None:
        """Also if there is no batch: a save within a pass is made only if a batch follows."""
        logger.warning(
            "The first batch after the resume is not the one that was due. Either the data have changed, or the loader "
            "depends on something that the dict of Checkpoints does not name, such as an earlier epoch. A stream that "
            "shuffles as it goes needs a generator of its own."
        )

    def _require_loader_state(self) -> None:
        if not self._reader.is_same_world or self.way.loader_state is None:
            raise TrainingRefused(
                f"{self._saver.latest_url} has no state for the loader of each of these {self._world} workers. Use "
                "the same loader, and a fixed number of nodes."
            )

    def _restore(self, moment: Moment | None, loader: Any = None) -> None:
        assert moment is not None
        new_seed = None if self._reader.is_same_world else self._saver.step
        self._moments.restore(moment, State(self._named), loader, new_seed=new_seed)

    def _warn(self, text: str) -> None:
        if self._saver.ranks.rank == 0:
            logger.warning("%s", text)
