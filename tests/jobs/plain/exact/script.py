"""The script that a user would write, for each configuration. It runs with our lines, or without them."""

from __future__ import annotations

import io
import random
from collections.abc import Iterable
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
from tqdm import tqdm

from rdzv_core.worker.checkpoints import Checkpoints
from tests.jobs.plain.exact.configurations import EPOCHS, LATER_EPOCH, Configuration
from tests.jobs.plain.exact.learner import Learner
from tests.jobs.plain.exact.loaders import Data
from tests.jobs.plain.exact.probe import Probe
from tests.jobs.trainers.exact.tensors import draw_noise, seeded

SKIPPED_INDEX = 1
"""With accumulation, this batch never clears the gradients. The promise excludes that a step uses them again."""
MIDDLE_INDEX = 3
"""The batch at which a script evaluates or adds a group within the pass."""


class Builtins:
    """Stands in for ``Checkpoints`` in the script without our lines."""

    epochs = steps = range
    enumerate = enumerate
    step = 0

    def finish(self) -> None:
        pass


class Script:
    """One rank's training. Without a folder, it has none of our lines."""

    def __init__(self, configuration: Configuration, folder: Path | None, probe: Probe) -> None:
        self.configuration = configuration
        self.probe = probe

        torch.manual_seed(0)
        self.learner = Learner(configuration)

        data_rank = dist.get_rank() // configuration.tensor_ranks
        torch.manual_seed(1 + data_rank)
        random.seed(11 + data_rank)
        numpy.random.seed(21 + data_rank)
        self.data = Data(configuration, data_rank)
        self.torch_generator = seeded(31 + data_rank)
        self.python_generator = random.Random(41 + data_rank)
        self.numpy_generator = numpy.random.default_rng(51 + data_rank)

        self.history = []  # a resume must fill this very list
        self.values = {"best": float("inf"), "bad": 0, "sum": 0.0, "batches": 0, "heat": 1.0, "history": self.history}
        self.values["order"] = torch.randperm(9)  # it differs by rank, but its sum does not

        self.checkpoints = Builtins()
        if folder:
            intervals = {"every": configuration.every, "keep_every": configuration.keep_every}
            self.checkpoints = Checkpoints(folder, self._named_parts(), **intervals)

    def _named_parts(self) -> dict[str, object]:
        parts = self.learner.named_parts() | self.data.named_parts() | {"values": self.values}
        if self.configuration.named_generators:
            parts |= {"torch": self.torch_generator, "python": self.python_generator, "numpy": self.numpy_generator}
        return parts

    def run(self) -> dict[str, str]:
        """Train, and describe the bits that this rank ends with."""
        self.probe.begin(self.checkpoints.step)
        match self.configuration.loop:
            case "steps":
                self._train_in_steps()
            case "enumerate":
                self._train_one_pass()
            case _:
                self._train_in_epochs()

        if self.configuration.stop == "break and finish":
            self.checkpoints.finish()
        self.probe.reach("end", self.checkpoints.step)
        return self.learner.digests() | {"values": repr(self.values), "generators": repr(self._draw_from_all())}

    # --- the loops

    def _train_in_steps(self) -> None:
        batches = self.configuration.batches
        for step in self.checkpoints.steps(EPOCHS * batches):
            epoch, index = 1 + step // batches, step % batches
            self._train_batch(epoch, index, self.data.draw_batch(), weight=1.0)
            if index == batches - 1 and self._end_epoch(epoch):
                break

    def _train_one_pass(self) -> None:
        # The last loss stays unused: after the whole loop, a resumed job may not have the loop's variables.
        self._train_pass(LATER_EPOCH, self.data.begin_epoch(LATER_EPOCH), weight=1.0)

    def _train_in_epochs(self) -> None:
        for epoch in self.checkpoints.epochs(1, EPOCHS + 1):
            weight = self._begin_epoch(epoch)
            loss = self._train_pass(epoch, self.data.begin_epoch(epoch), weight)
            self.history.append(loss.item())
            if self._end_epoch(epoch):
                break

    def _train_pass(self, epoch: int, loader: Iterable[torch.Tensor], weight: float) -> torch.Tensor | None:
        """Return the last loss; None if no batch has trained."""
        configuration = self.configuration
        loss = None
        for index, batch in self._enumerate(loader):
            cut = configuration.cut if index == configuration.cut_index else None
            if cut == "break at top":
                break
            if cut == "continue at last" or (configuration.skips_batch and index == SKIPPED_INDEX):
                continue

            loss = self._train_batch(epoch, index, batch, weight)
            if cut == "break at bottom":
                break
        return loss

    def _enumerate(self, loader: Iterable[torch.Tensor]) -> Iterable[tuple[int, torch.Tensor]]:
        count = enumerate if self.configuration.loop == "epochs" else self.checkpoints.enumerate
        match self.configuration.bar:
            case "inside":
                return count(tqdm(loader, file=io.StringIO()))
            case "outside":
                return tqdm(count(loader), file=io.StringIO())
        return count(loader)

    # --- their bodies

    def _begin_epoch(self, epoch: int) -> float:
        """Run the code above the pass, which a resume runs again. Return the weight of this epoch's losses."""
        configuration = self.configuration
        weight = self._draw_weight()
        if configuration.derives_weight:
            self.values["heat"] *= 0.9
            weight *= self.values["heat"] + 0.1 / (1 + self.values["sum"])
        self.values["sum"] = 0.0

        if configuration.scheduler == "top of epoch":
            self.learner.scheduler.step()
        if configuration.unfreeze and epoch == LATER_EPOCH:
            self.learner.model.first.requires_grad_(True)
        if configuration.add_group == "top of epoch" and epoch == LATER_EPOCH:
            self.learner.add_group()
        return weight

    def _train_batch(self, epoch: int, index: int, batch: torch.Tensor, weight: float) -> torch.Tensor:
        configuration = self.configuration
        self.probe.reach("batch", self.checkpoints.step, epoch, index)
        if configuration.add_group == "within the pass" and (epoch, index) == (LATER_EPOCH, MIDDLE_INDEX):
            self.learner.add_group()

        self.values["batches"] += 1
        overflows = configuration.scaler and (self.values["batches"] + dist.get_rank()) % 7 == 0
        loss = self.learner.backward(batch, weight * self._draw_weight(), index=index, overflows=overflows)
        self.probe.reach("gradients", self.checkpoints.step, epoch, index)

        if self.learner.is_step_due(index):
            self.learner.step(has_slow_turn=self.values["batches"] % 4 == 0)
        self.values["sum"] += loss.item()
        if configuration.evaluate == "within the pass" and index == MIDDLE_INDEX:
            self.history.append(self._evaluate(epoch, index))
        return loss

    def _end_epoch(self, epoch: int) -> bool:
        """Run the code below the pass. Return whether to stop early."""
        configuration = self.configuration
        score = self._evaluate(epoch, configuration.batches) if configuration.evaluate else 1.0
        self.history.append((score, self.values["sum"]))

        if configuration.scheduler == "epoch":
            self.learner.scheduler.step()
        if configuration.scheduler == "plateau":
            self.learner.scheduler.step(score)

        if score >= 0.8 * self.values["best"]:
            self.values["bad"] += 1
        self.values["best"] = min(self.values["best"], score)
        return configuration.stop is not None and self.values["bad"] >= 2

    @torch.no_grad()
    def _evaluate(self, epoch: int, index: int) -> numpy.float64:
        self.learner.model.eval()
        losses = [self.learner.compute_loss(batch).float() for batch in self.data.held_out]
        self.probe.reach("evaluation", self.checkpoints.step, epoch, index)
        self.learner.end_evaluation()

        score = torch.stack(losses).mean()
        dist.all_reduce(score)
        return numpy.float64(score.item())  # as from scikit-learn; torch.load() rejects it by default

    # --- random numbers

    def _draw_weight(self) -> float:
        return 1 - 0.1 * self._draw_from_named() if self.configuration.named_generators else 1.0

    def _draw_from_named(self) -> float:
        of_torch = torch.rand((), generator=self.torch_generator).item()
        return (of_torch + self.python_generator.random() + self.numpy_generator.random()) % 1

    def _draw_from_all(self) -> tuple[float, float]:
        return draw_noise(), self._draw_from_named()
