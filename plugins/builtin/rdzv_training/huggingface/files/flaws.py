"""Decides from which folder Transformers resumes. It reads nothing itself.

A *flaw* is a reason to skip a checkpoint. The mark is the empty file that ``AtomicCheckpoints`` adds to a whole one.

The trainer writes a checkpoint in place, and ``trainer_state.json`` last. Other callbacks then add their files, and
``AtomicCheckpoints`` adds the mark. Without that callback, and in 0.1.27, the trainer deletes old checkpoints before
those two.

A checkpoint with our mark counts, unless a save by ``enable_jit_checkpoint`` was interrupted in it. An unmarked
first save is skipped if ``AtomicCheckpoints`` has marked the start of its training. For any other checkpoint that has
its ``trainer_state.json``, :func:`_find_flaw` applies the rules in order.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

WHOLE_FILE = "whole"
"""The name of the mark."""
STATE = "trainer_state.json"
SENTINEL = "checkpoint-is-incomplete.txt"
"""With ``enable_jit_checkpoint``, this file exists while the trainer saves at SIGTERM, even over a marked folder."""

_INTERRUPTED = "its save was interrupted"
_WEIGHTS = re.compile(r".*\.safetensors|(pytorch|adapter)_model.*\.bin|pytorch_model_fsdp_[0-9]+")
_BESIDE_ADAPTER = re.compile(r"trained_weights\.pt")
_OPTIMIZER = re.compile(r"optimizer\.(pt|bin)|optimizer_[0-9]+|global_step[0-9]+")  # the last is DeepSpeed's
_SCHEDULER = re.compile(r"scheduler\.pt")
_RANDOM_STATE = re.compile(r"rng_state(_[0-9]+)?\.pth")
_SHARD = re.compile(r"(?P<stem>.+)-[0-9]{5}-of-(?P<count>[0-9]{5})(?P<suffix>\.safetensors|\.bin)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """What the files of a checkpoint say."""

    cut_files: tuple[str, ...] = ()
    """The names of the files that lack their end."""
    best_step: int | None = None
    """The step of the best checkpoint, which the trainer never deletes."""
    least_interval: float = 0.0
    """The estimated steps between two regular saves; 0 if unknown. A larger gap means that a save is gone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """The checkpoint to resume from, and those that are skipped."""

    step: int | None = None
    is_marked: bool = False
    """Whether the chosen checkpoint has a mark. If none is chosen: whether the skipped one follows a marked start."""
    cut_files: tuple[str, ...] = ()
    """Files of the chosen checkpoint that lack their end. The trained model does not depend on them."""
    flaws: dict[int, str] = field(default_factory=dict)
    """The flaw of each later checkpoint, as a clause for the log."""

    @property
    def interrupted_step(self) -> int | None:
        """The step of the save that a fault may have interrupted.

        One fault cannot explain several flawed checkpoints. Without a mark before it, the folder is not our save: the
        user may have exported a model into it, or removed its optimizer.
        """
        if not self.is_marked or len(self.flaws) != 1:
            return None
        return next(iter(self.flaws))


def choose(
    steps: Sequence[int],
    names_in: Callable[[int], frozenset[str]],
    contents_of: Callable[[int], Contents],
    *,
    is_first_save: bool = False,
) -> Choice:
    """Choose the latest checkpoint without a flaw. It asks only about the checkpoints that it needs.

    Args:
        steps: The steps of all checkpoints, in ascending order.
        names_in: Returns the names in the folder of a step.
        contents_of: Returns what the files in that folder say.
        is_first_save: Whether the only checkpoint is the first save after a marked start. It then needs a mark.
    """
    flaws: dict[int, str] = {}
    for step in reversed(steps):
        names = names_in(step)
        # Trust a checkpoint that we have marked as whole, unless the trainer's own file says that it is incomplete.
        if WHOLE_FILE in names and SENTINEL not in names:
            return Choice(step=step, is_marked=True, flaws=flaws)
        if STATE not in names:  # the trainer writes this file last
            flaws[step] = f"it lacks {STATE}"
            continue
        if is_first_save:
            flaws[step] = _INTERRUPTED
            continue

        contents = contents_of(step)
        flaw = _find_flaw(step, steps, names_in, contents)
        if flaw is None:
            return Choice(step=step, is_marked=WHOLE_FILE in names, cut_files=contents.cut_files, flaws=flaws)
        flaws[step] = flaw
    return Choice(is_marked=is_first_save, flaws=flaws)


def _find_flaw(
    step: int, steps: Sequence[int], names_in: Callable[[int], frozenset[str]], contents: Contents
) -> str | None:
    """Return the reason to skip a checkpoint whose save may have been interrupted, or None to resume from it.

    Damage to an essential file always counts. Lesser doubts do not if the trainer may have deleted the previous save.
    """
    names = names_in(step)
    earlier_steps = [earlier for earlier in steps if earlier < step]
    earlier_names = names_in(earlier_steps[-1]) if earlier_steps else frozenset()

    # The training cannot resume without its state, weights, optimizer and scheduler.
    essentials = (_WEIGHTS, _BESIDE_ADAPTER, _OPTIMIZER, _SCHEDULER)
    for name in contents.cut_files:
        if name == STATE or any(pattern.fullmatch(name) for pattern in essentials):
            return f"its {name} is cut short"
    missing = find_missing_shard(names) or _find_missing_part(names, earlier_names)
    if missing is not None:
        return f"it lacks {missing}"

    # At worst, the checkpoint now lacks the file of a callback, or the random state of a slow rank. That is worth
    # going back by one save, but no further. So if the trainer has already deleted the previous save, take this one.
    if _may_previous_be_gone(step, names, contents, earlier_steps, earlier_names):
        return None
    if contents.cut_files:
        return f"its {contents.cut_files[0]} is cut short"

    # A script without AtomicCheckpoints leaves no marks either. But a single unmarked checkpoint after a marked one is
    # our own save, and a power loss may have left holes in its files.
    is_newest = step == steps[-1]
    if is_newest and WHOLE_FILE not in names and WHOLE_FILE in earlier_names:
        return _INTERRUPTED
    return None


def _may_previous_be_gone(
    step: int, names: frozenset[str], contents: Contents, earlier_steps: list[int], earlier_names: frozenset[str]
) -> bool:
    """Whether ``save_total_limit`` has deleted the save before this step, or has begun to.

    ``names`` are the files of this checkpoint, and ``earlier_names`` those of the newest earlier one that is left.
    Example: the trainer saves every 10 steps, and the folder holds steps 10 (the best) and 50. Step 40 is then gone.
    """
    deletable = [earlier for earlier in earlier_steps if earlier != contents.best_step]
    if deletable:
        is_previous = deletable[0] == earlier_steps[-1]  # the trainer deletes the oldest first
        # A half-deleted save lacks a file that this one has, but may still have its mark.
        is_half_deleted = bool(_kinds_of(names) - _kinds_of(earlier_names))
        return is_previous and is_half_deleted

    # At most the best checkpoint is left. So a save is gone if one fits into the gap.
    return step - max(earlier_steps, default=0) > contents.least_interval


def _kinds_of(names: frozenset[str]) -> set[str]:
    """Return the names without their numbers, which follow the world size and the step."""
    kinds = set()
    for name in names - {SENTINEL}:
        is_numbered = _RANDOM_STATE.fullmatch(name) or _OPTIMIZER.fullmatch(name)
        kinds.add(re.sub(r"_?[0-9]+", "", name) if is_numbered else name)
    return kinds


def find_missing_shard(names: frozenset[str]) -> str | None:
    """The name of each shard of a large model says how many shards there are."""
    shards = filter(None, map(_SHARD.fullmatch, names))
    for stem, count, suffix in sorted({shard.groups() for shard in shards}):
        for number in range(1, int(count) + 1):
            name = f"{stem}-{number:05}-of-{count}{suffix}"
            if name not in names:
                return name
    return None


def _find_missing_part(names: frozenset[str], earlier_names: frozenset[str]) -> str | None:
    """Return the part (weights, optimizer or scheduler) that this checkpoint lacks, although the one before has it.

    Only that checkpoint shows what this trainer writes. The files' names may differ, as after an upgrade.
    """
    parts = {"the weights": _WEIGHTS}

    # With save_only_model, there is no optimizer, scheduler or random state. So require the first two only if one of
    # the three is there. Never require the random states: their number follows the world size.
    if any(_has_match(names, pattern) for pattern in (_OPTIMIZER, _SCHEDULER, _RANDOM_STATE)):
        parts |= {"the optimizer": _OPTIMIZER, "the scheduler": _SCHEDULER}

    for part, pattern in parts.items():
        if _has_match(earlier_names, pattern) and not _has_match(names, pattern):
            return part
    return None


def _has_match(names: frozenset[str], pattern: re.Pattern[str]) -> bool:
    return any(pattern.fullmatch(name) for name in names)
