"""The early SIGTERM: a program that saves at that signal gets it at the start of a preemption's notice (rule 19).

The launcher does not stop the worker with it. The signal is only the one form of a notice that the program understands.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rdzv_launcher.rules.signs import Signs
from rdzv_launcher.sampling.sampler import WorkerSampler

logger = logging.getLogger("rdzv_core.torchrun")


def needs_early_sigterm(signs: Signs, signs_of_node: Iterable[Signs]) -> bool:
    """Whether a worker needs the signal, after the leader has found that no worker asks for notices."""
    # A worker may have begun to ask since then. Our callbacks ask as soon as the training begins.
    if any(other.asks_for_notices or other.has_callback for other in signs_of_node):
        return False

    # Slurm signals the workers itself, and a second signal may end their save.
    if signs.got_sigterm:
        return False

    # Without a handler, the signal would only cut off a regular save.
    return signs.handles_sigterm and signs.is_at_work


@dataclass(frozen=True, slots=True, kw_only=True)
class _FirstSignal:
    """The moment at which the first process of a worker got the signal."""

    at: float
    bystanders: frozenset[int]
    """The worker's processes at that time, apart from the program and its wrappers."""


class EarlySigterm:
    """Sends the early SIGTERM to the workers of one round, and knows who has had it."""

    def __init__(self, samplers: Sequence[WorkerSampler]) -> None:
        self._samplers = samplers
        self._signalled: set[int] = set()
        """The wrappers and programs to which we have sent it."""
        self._first_signals: dict[int, _FirstSignal] = {}
        """By rank."""

    @property
    def is_needed(self) -> bool:
        """Whether a program still needs the signal, according to its last signs."""
        return any(map(self._needs_signal, self._samplers))

    def send_next(self, now: float) -> None:
        """Signal one more process of each worker whose program still needs the signal."""
        # Find all processes first, so that the signals follow each other at once.
        for sampler in self._samplers:
            sampler.family.look()
        receivers = list(filter(self._needs_signal, self._samplers))

        new_ranks = [str(sampler.rank) for sampler in receivers if sampler.rank not in self._first_signals]
        if new_ranks:
            text = "Sending SIGTERM to rank %s now: the script handles that signal, and has not asked for notices."
            logger.info(text, ", ".join(new_ranks))

        for sampler in receivers:
            self._signal_next_process(sampler, now)

    def find_spared(self, sampler: WorkerSampler) -> set[int]:
        """Return the processes of a worker that must not get SIGTERM now, because that could end the program's save.

        These are the program, the wrappers that could pass the signal on, and what the save may have started.
        """
        first_signal = self._first_signals.get(sampler.rank)
        if first_signal is None or sampler.program not in sampler.family.living:
            return set()

        signs = sampler.signs
        has_reached_program = sampler.program in self._signalled or signs.got_sigterm
        if not has_reached_program:
            return set()

        # saved(wait=True) removes the handler, and waits for the SIGTERM that ends the process.
        if signs.saved > first_signal.at and not signs.handles_sigterm:
            return set()
        return set(sampler.family.attached) - first_signal.bystanders

    def _needs_signal(self, sampler: WorkerSampler) -> bool:
        if sampler.program not in sampler.family.living or sampler.program in self._signalled:
            return False
        return needs_early_sigterm(sampler.signs, (other.signs for other in self._samplers))

    def _signal_next_process(self, sampler: WorkerSampler, now: float) -> None:
        """Signal the outermost wrapper that has not had the signal, or else the program.

        Without the signal, a shell would run its next command as if the training had finished. Wrappers come first,
        because some pass the signal on. The program's children are left alone: the last step may need its DataLoader.
        """
        family = sampler.family
        inside_out = [sampler.program, *family.ancestors(sampler.program)]
        bystanders = frozenset(family.attached).difference(inside_out)
        self._first_signals.setdefault(sampler.rank, _FirstSignal(at=now, bystanders=bystanders))

        outermost = next(pid for pid in reversed(inside_out) if pid not in self._signalled)
        family.send([outermost], signal.SIGTERM)
        self._signalled.add(outermost)
