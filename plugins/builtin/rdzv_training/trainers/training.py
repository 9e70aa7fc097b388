"""What the callbacks for trainers share.

The callbacks follow one rule: at a notice, the trainer finishes what is due, saves, and waits before its next step. So
they save only where a checkpoint holds all that the next step needs, and never inside an evaluation.

A worker is *busy* if something is due before its next step, such as the end of its epoch. With shards of different
lengths, only some workers are. So that fact travels in a collective, and must never decide whether one is made.

If something unforeseen follows a save before the next step, all workers save again.

Each checkpoint stores the global batch size, and how many samples of the epoch are done.
"""

from __future__ import annotations

import itertools
import math
from enum import Enum
from time import monotonic, sleep
from typing import Any

import torch
import torch.distributed as dist

from rdzv_launcher.for_training import (
    defer_after_handler,
    expect_steps,
    has_launcher,
    pause_steps,
    peek_notice,
    worker_api,
)
from rdzv_training.state.loaders import length
from rdzv_training.trainers.default_store import count_rank, find_store
from rdzv_training.trainers.loading import Loading, time_loaders
from rdzv_training.trainers.resuming import warn

PAUSE = 1800.0
"""The default seconds for a checkpoint, a batch of an evaluation, the start of an epoch, or the first steps."""

MOST_POSTPONEMENTS = 2
"""Busy workers put off a save in at most so many steps in a row. Otherwise a job in which some worker is always busy
would never save."""

_WAIT_FOR_CALLBACKS = 60.0
"""Seconds that a resumed rank waits for the callbacks of the others. All ranks have just loaded the same checkpoint."""
_POLL_INTERVAL = 0.2

_COUNTERS = ("0.1.17", "0.1.27")
"""Both keys count the callbacks. A callback of 0.1.27 repairs resumes only if the two counts are equal."""

_trainings = itertools.count()
"""Numbers the training loops of this process, so that each has its own keys in the store."""


class Answer(Enum):
    """The result of a check for a notice. All workers get the same."""

    GO_ON = "no worker has seen a notice, or no check was due"
    SAVE = "there is a notice, and no worker is busy"
    SOME_ARE_BUSY = "the check is put off for some of the workers"
    ALL_ARE_BUSY = "the check is put off for all of them"


class Stopwatch:
    """Times work on a CPU or on a CUDA device, and never waits for the device. It ignores other devices."""

    def __init__(self) -> None:
        self._device: Any = None
        self._marks: list[Any] = []
        """The start, and then the end: times, or CUDA events."""
        self._seconds = 0.0

    def start(self, device: Any) -> None:
        """Begin a measurement, unless the last one is still to be read."""
        has_unread_measurement = len(self._marks) >= 2
        if device.type in ("cpu", "cuda") and not has_unread_measurement:
            self._device = device
            self._marks = [self._mark()]

    def stop(self, *_: Any) -> None:
        """End the measurement, if one runs. It can be the hook of a module."""
        if torch.compiler.is_compiling():
            return
        if len(self._marks) == 1:
            self._marks.append(self._mark())

    def read(self) -> float:
        """Return the seconds of the last measurement that the device has finished; 0 before the first."""
        match self._marks:
            case [float(start), float(end)]:  # times of a CPU
                self._seconds = end - start
                self._marks = []
            case [start, end] if end.query():  # CUDA events, and the GPU has reached the second
                self._seconds = start.elapsed_time(end) / 1000
                self._marks = []
        return self._seconds

    def _mark(self) -> Any:
        if self._device.type == "cpu":
            return monotonic()
        return torch.cuda.current_stream(self._device).record_event(torch.cuda.Event(enable_timing=True))

    def __reduce__(self) -> tuple[Any, ...]:
        return Stopwatch, ()  # a trainer may be copied or pickled, and CUDA events cannot


class Training:
    """Tells the launcher about a training loop. The time before and after the loop has no limit.

    It makes two all-reduces in a step of the optimizer: :meth:`begin_forward` before it, and :meth:`check` after.
    """

    # Defaults of the class, because a pickle of an earlier release lacks them.
    do_all_have_callback = True
    """A callback that ignores notices may be on only some of the workers."""
    can_all_repair = True
    """Each rank has this callback, so it may repair resumes. Another rank would save and stop at other steps."""
    _can_all_agree = False
    """The store has counted a callback on each worker, so all take part in :meth:`begin_save`."""
    _is_save_final = False
    """All workers have agreed that the save for this notice cannot become outdated."""
    _checked_step = 0
    """The step of the last check for a notice."""
    _listens = False
    """The launcher knows that this worker saves at a notice."""
    _has_warned_of_evaluation = False

    def __init__(self, pause: float, notice_every: int) -> None:
        """Take the arguments of ``RendezvousCallback``.

        ``pause`` is the seconds that a save or another long task may take. ``notice_every`` is the steps between two
        checks for a notice of a preemption or a restart; 0 for none.
        """
        if not (pause > 0 and notice_every >= 0):
            raise ValueError(f"pause must be above 0 and notice_every at least 0, not {pause} and {notice_every}.")
        expect_steps()  # tells the launcher that steps will come, so stall_timeout does not limit the start

        self._pause = pause
        self._notice_every = notice_every
        self._is_running = False
        """The loop has finished its first batch, and has not ended."""
        self._key = ""
        """The prefix of the counters in torch's store by which the workers learn who else has the callback."""
        self._loading = Loading()
        self.forward = Stopwatch()
        """Times the forward pass. Whole steps are equally long on all nodes, since each waits for the slowest."""

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the loading times. They are in deques, which ``torch.load`` rejects with ``weights_only``."""
        return {name: value for name, value in vars(self).items() if name != "_loading"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._loading = Loading()

    @property
    def checks_for_notices(self) -> bool:
        """Whether the user has left the checks on."""
        return self._notice_every > 0

    @property
    def checks_at_each_step(self) -> bool:
        """Whether a notice is seen after the step in which it comes."""
        return self._notice_every == 1

    @property
    def _ranks_key(self) -> str:
        return f"{self._key}/0.1.27/ranks of {_count_workers()}"

    def prepare(self) -> None:
        """Before the loop: count this worker among those that have this callback, by counters in torch's store."""
        self._is_running = False  # an exception may have ended the last loop

        if has_launcher():
            expect_steps()
            time_loaders(torch.utils.data)

        if store := find_store():
            self._key = f"rdzv/callbacks/{next(_trainings)}"

            for release in _COUNTERS:
                store.add(f"{self._key}/{release}", 1)
            count_rank(store, self._ranks_key, dist.get_rank())

    def count_callbacks(self) -> None:
        """Learn whether all workers have this callback.

        A collective must have followed :meth:`prepare`, so that all are counted.
        """
        store = find_store()
        if store is None:
            return

        callbacks = store.add(f"{self._key}/0.1.17", 0)  # adding 0 reads a count
        self.do_all_have_callback = callbacks == _count_workers()
        self._can_all_agree = self.do_all_have_callback

        # The count of callbacks is too high if torch's store has outlasted a restart. This one counts each rank once.
        self.can_all_repair = store.add(self._ranks_key, 0) == _count_workers()

    def agree_on_repairs(self, step: int) -> bool:
        """Return :attr:`can_all_repair` at a resume where no collective has followed :meth:`prepare`.

        One of our own would hang beside a rank without this callback. So wait until all are counted, or the time is up.
        The first rank to get there decides for all.
        """
        store = find_store()
        if store is None:
            return True

        key = f"{self._key}/repairs after step {step}"
        deadline = monotonic() + _WAIT_FOR_CALLBACKS
        self.count_callbacks()
        while not self.can_all_repair and monotonic() < deadline and not store.check([key]):
            sleep(_POLL_INTERVAL)
            self.count_callbacks()

        return bool(store.compare_set(key, "", "yes" if self.can_all_repair else "no") == b"yes")

    def begin_forward(self, step: int, device: Any) -> None:
        """Start the first forward pass of a step together with all workers, and time it.

        The forward pass may have collectives, such as DDP's broadcast of buffers. Without a common start, a worker
        would wait in them for a peer that has loaded its batch late, and would seem slow itself.
        """
        if not self._is_running:
            # The first step is not timed. But have the launcher limit it to `pause` seconds, because another worker may
            # hang before its first batch.
            pause_steps(self._pause)
            return
        if not self.do_all_have_callback:
            return  # the others would not take part in the all-reduce

        # Time only every notice_every steps. _loading.end() compares the workers' loading times in an all-reduce, which
        # is also the common start.
        if self._is_due(step):
            self._loading.end(_count_workers(), lambda number: _sums_of_all([number], device)[0])
            self.forward.start(device)

    def step(self, step: int | None) -> None:
        """Report to the launcher that all workers have finished a batch, and how long this one has worked on it.

        ``step`` is None if the batch ends no optimizer step, as with gradient accumulation.
        """
        is_first_batch = not self._is_running
        if is_first_batch:
            self._is_running = True
            self._checked_step = 0
            self.count_callbacks()  # after a common step, each worker with the callback has registered in prepare()

        # The leader compares this time between nodes to find stragglers. 0 stands for unknown.
        forward_seconds = self.forward.read()
        work_seconds = forward_seconds + self._loading.delay if forward_seconds else 0.0
        worker_api().progress(step, work=work_seconds)

        self._loading.begin()  # the trainer loads its next batch now

    def listen(self) -> None:
        """Tell the launcher that this worker saves at a notice. From now on, it also outlives a notice's SIGTERM."""
        if self.checks_for_notices and not self._listens:
            self._listens = True
            worker_api().notice()

    def pause(self) -> None:
        """Something begins that may take longer than a step."""
        self._loading.skip()
        if self._is_running:
            pause_steps(self._pause)

    def evaluate(self) -> None:
        """An evaluation begins, or goes on. If a notice has come, say why the save must wait."""
        self.pause()
        would_save = self._is_running and self._listens
        if not would_save or self._has_warned_of_evaluation:
            return

        if peek_notice() is not None:
            self._has_warned_of_evaluation = True
            warn(
                "There is a notice, but the trainer must finish its evaluation before it can save. If the workers are "
                "stopped before that, the job repeats the steps since its last checkpoint."
            )

    def end(self) -> None:
        """The loop has ended."""
        self._is_running = False
        pause_steps(math.inf)
        if self._listens:
            defer_after_handler()  # the script may still save its model, or train again

    def check(self, step: int, device: Any, *, is_busy: bool = False) -> Answer:
        """If a check is due, find out in an all-reduce whether any worker has seen a notice, so that all must save.

        ``is_busy`` says that this worker has something to do before it can save, such as ending its epoch. That puts
        the check off. All must call this at the same place, also those that are busy.
        """
        if not self._is_running or not self._owes_check(step):
            return Answer.GO_ON

        # A busy worker does not ask, because its training may be ending. The launcher would restart a finished job
        # whose workers have seen a notice.
        has_notice = not is_busy and worker_api().notice() is not None
        notices, busy_workers = _sums_of_all([has_notice, is_busy], device)
        if busy_workers:
            return _answer_for(busy_workers)

        self._checked_step = step
        return Answer.SAVE if notices else Answer.GO_ON

    def are_all_busy(self, step: int, device: Any, is_busy: bool) -> bool:
        """Return whether a check is due, and all workers put it off. All call it in place of :meth:`check`."""
        if not self._is_running or not self._owes_check(step):
            return False
        [busy_workers] = _sums_of_all([is_busy], device)
        return busy_workers == _count_workers()

    def begin_save(self, device: Any, *, may_become_outdated: bool) -> None:
        """Agree on whether the save needs a confirmation. All workers call it when :meth:`check` has said ``SAVE``."""
        self._is_save_final = False
        if self._can_all_agree:
            [unsure_workers] = _sums_of_all([may_become_outdated], device)
            self._is_save_final = unsure_workers == 0

    def confirm_save(self, device: Any, *, was_busy: bool) -> Answer:
        """Return ``SAVE`` if the checkpoint for a notice is still good. All workers call it before their next step.

        ``was_busy`` means that something unforeseen has followed the save on this worker, such as a validation, which a
        resume would omit.
        """
        # If begin_save() has settled that the save needs no confirmation, skip the all-reduce. A preempted host may be
        # gone by now, and would keep the others from reporting their save. Skip it even if this worker was busy,
        # because the others would not take part.
        if self._is_save_final:
            return Answer.SAVE

        [busy_workers] = _sums_of_all([was_busy], device)
        return _answer_for(busy_workers) if busy_workers else Answer.SAVE

    def await_restart(self) -> None:
        """Report that the checkpoint for a notice is complete, and take no further step."""
        worker_api().saved(wait=True)

    def _is_due(self, step: int) -> bool:
        return self.checks_for_notices and step % self._notice_every == 0

    def _owes_check(self, step: int) -> bool:
        """Whether it is time, or past time, to ask all workers if one has seen a notice of a preemption or restart."""
        if not self.checks_for_notices:
            return False

        # A check that was put off is still owed. So one is due whenever a multiple of notice_every has been reached
        # since the last one.
        return step // self._notice_every > self._checked_step // self._notice_every


def begins_each_epoch_anew(loader: Any, workers: int) -> bool:
    """Whether a loader is known to begin at its first sample after a resume: it has only torch's own parts."""
    data = torch.utils.data
    if type(loader) is not data.DataLoader or type(loader.batch_sampler) is not data.BatchSampler:
        return False

    known_samplers: list[type] = [data.DistributedSampler]
    if workers == 1:  # these do not divide the samples among workers
        known_samplers += [data.SequentialSampler, data.RandomSampler]
    return type(loader.batch_sampler.sampler) in known_samplers


def is_stream(loader: Any) -> bool:
    """Whether a loader has no length, or an iterable dataset. The length of such a dataset may be an estimate."""
    dataset = getattr(loader, "dataset", None)
    return isinstance(dataset, torch.utils.data.IterableDataset) or not length(loader)


def has_exact_length(loader: Any) -> bool:
    """Whether a loader is known to end at its length. A sampler that packs or filters batches only estimates it."""
    if is_stream(loader):
        return False

    sampler = getattr(loader, "batch_sampler", None)
    if type(sampler).__name__ == "BatchSamplerShard":  # Accelerate's wrapper, which divides the batches among workers
        sampler = loader.batch_sampler.batch_sampler
    return type(sampler) is torch.utils.data.BatchSampler


def _has_peers() -> bool:
    return bool(dist.is_available() and dist.is_initialized())


def _count_workers() -> int:
    return int(dist.get_world_size()) if _has_peers() else 1


def _answer_for(busy_workers: int) -> Answer:
    return Answer.ALL_ARE_BUSY if busy_workers == _count_workers() else Answer.SOME_ARE_BUSY


def _sums_of_all(numbers: list[int], device: Any) -> list[int]:
    """Add up each number over all workers, in one all-reduce. That waits for the GPU."""
    totals = torch.tensor(numbers, dtype=torch.int64).to(device, non_blocking=True)
    if _has_peers():
        dist.all_reduce(totals)
    return list(totals.tolist())
