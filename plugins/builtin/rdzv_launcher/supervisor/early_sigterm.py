"""The early SIGTERM: a program that saves at that signal gets it at the start of a preemption's notice (rule 19).

It is no stop. It only tells the program of the notice in the one way that the program understands.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Iterable, Sequence

from rdzv_launcher.proc import processes
from rdzv_launcher.rules.signs import Signs
from rdzv_launcher.rules.supervise import SIGNAL_SECONDS
from rdzv_launcher.sampling.sampler import WorkerSampler

logger = logging.getLogger("rdzv_core.torchrun")


def needs_early_sigterm(signs: Signs, signs_of_node: Iterable[Signs], *, has_handler: bool | None) -> bool:
    """Whether a worker needs the signal during an unasked notice. ``has_handler`` is None if that is unknown."""
    # A worker may have begun to ask since the leader has decided. Our callbacks ask as soon as the training begins.
    if any(other.asks_for_notices or other.has_callback for other in signs_of_node):
        return False

    # Slurm signals the workers itself, and a second signal may end their save.
    if signs.got_sigterm:
        return False

    # Without a handler, the signal would only cut off a regular save.
    return signs.is_at_work and has_handler is True


class EarlySigterm:
    """Sends the early SIGTERM to the workers of one round, and knows who has had it."""

    def __init__(self, samplers: Sequence[WorkerSampler]) -> None:
        self._samplers = samplers
        self._due_at: float | None = None
        """When the next signals may be sent; None before the notice."""
        self._signalled: set[int] = set()
        """The wrappers and programs to which we have sent it."""
        self._began_at: dict[int, float] = {}
        """By rank: when the first process of that worker got it."""

    def send_if_due(self, now: float) -> None:
        """Call this regularly during an unasked notice, while the signs of the workers are up to date."""
        # Wait before each signal, because a scheduler or a wrapper may be about to deliver one itself.
        if self._due_at is None:
            self._due_at = now + SIGNAL_SECONDS
        if now < self._due_at:
            return
        self._due_at = now + SIGNAL_SECONDS

        needy = [sampler for sampler in self._samplers if self._needs_signal(sampler)]
        new_ranks = [str(sampler.rank) for sampler in needy if sampler.rank not in self._began_at]
        if new_ranks:
            text = "Sending SIGTERM to rank %s now: the script handles that signal, and has not asked for notices."
            logger.info(text, ", ".join(new_ranks))

        for sampler in needy:
            self._began_at.setdefault(sampler.rank, now)
            self._signal_next_process(sampler)

    def may_be_saving(self, sampler: WorkerSampler) -> bool:
        """Whether a worker's program has had the signal, and has not ended. Another SIGTERM could end its save."""
        began_at = self._began_at.get(sampler.rank)
        if began_at is None or sampler.program not in sampler.family.living:
            return False

        # saved(wait=True) removes the handler, and waits for the SIGTERM that ends the process.
        has_saved = sampler.signs.saved > began_at
        if has_saved and not processes.has_handler(sampler.program, signal.SIGTERM):
            return False
        return sampler.program in self._signalled or sampler.signs.got_sigterm

    def _needs_signal(self, sampler: WorkerSampler) -> bool:
        # The program is known only if it has the worker API. Only then does it tell whether it has had a signal.
        program = sampler.program
        if program not in sampler.family.living or program in self._signalled:
            return False

        signs_of_node = (other.signs for other in self._samplers)
        has_handler = processes.has_handler(program, signal.SIGTERM)
        return needs_early_sigterm(sampler.signs, signs_of_node, has_handler=has_handler)

    def _signal_next_process(self, sampler: WorkerSampler) -> None:
        """Signal the outermost wrapper that has not had the signal, or else the program.

        Without the signal, a shell would run its next command as if the training had finished. Wrappers come first,
        because some pass the signal on. The program's children are left alone: the last step may need its DataLoader.
        """
        family = sampler.family
        family.look()
        if sampler.program not in family.living:
            return

        wrappers = [pid for pid in family.ancestors(sampler.program) if pid not in self._signalled]
        pid = wrappers[-1] if wrappers else sampler.program
        family.send([pid], signal.SIGTERM)
        self._signalled.add(pid)
