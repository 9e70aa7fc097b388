"""All that we use of Lightning's private parts. If a name is missing, the job runs without the repairs."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from operator import attrgetter
from traceback import walk_stack
from typing import Any


class Method(Enum):
    """The methods of the fit loop that we wrap, in the order in which Lightning calls them."""

    LOAD_OPTIMIZERS = "trainer.strategy.load_optimizer_state_dict"
    CHECK_SANITY = "trainer._run_sanity_check"
    RUN = "run"
    """It calls all of the following. If all steps are done, it only sets up the loaders."""
    SET_UP_LOADERS = "setup_data"
    LOAD_LOADERS = "_load_combined_loader_states"
    """A part of ``SET_UP_LOADERS``. Right after it, Lightning starts the loaders."""
    START_TRAINING = "on_run_start"
    START_EPOCH = "on_advance_start"
    RESET_BATCH_COUNTS = "epoch_loop.reset"
    START_LOADERS = "epoch_loop.on_run_start"
    """It starts the loaders in each epoch but the first."""
    END_BATCH = "epoch_loop.on_advance_end"
    """It runs a validation that is due, and updates the plateau schedulers that count steps."""
    END_EPOCH = "epoch_progress.increment_completed"
    """The last call of an epoch, after all hooks and schedulers."""


SAVE_OWN_FILE = "_save_topk_checkpoint"
SAVE_LAST_FILE = "_save_last_checkpoint"
CHECK_FOR_STOP = "_run_early_stopping_check"
WRAPPED_IN_CALLBACKS = (SAVE_OWN_FILE, SAVE_LAST_FILE, CHECK_FOR_STOP)

START_PASS = "_get_iterator"  # noqa: S105 # not a password
"""The method with which torch's ``DataLoader`` creates an iterator."""

LOOP_NAMES = (
    *(method.value for method in Method),
    "_can_stop_early",
    "_combined_loader",
    "_data_fetcher",
    "_last_train_dl_reload_epoch",
    "on_iteration_done",
    "on_run_end",
    "reset",
    "restarting",
    "epoch_loop._batches_that_stepped",
    "epoch_loop._num_ready_batches_reached",
    "epoch_loop._should_accumulate",
    "epoch_loop.batch_progress.increment_by",
    "epoch_loop._is_training_done",
    "epoch_loop.update_lr_schedulers",
    "epoch_loop.val_loop._combined_loader",
    "epoch_loop.val_loop.setup_data",
    "trainer._logger_connector._callback_metrics",
)
SAVER_NAMES = (SAVE_OWN_FILE, SAVE_LAST_FILE, "_every_n_train_steps", "_last_global_step_saved", "_train_time_interval")
STOPPER_NAMES = (CHECK_FOR_STOP,)
LOADER_NAMES = ("_load_state_dicts", "_mode", "_state_dicts")

_HOOKS_THAT_SAVE = ("on_train_batch_end", "on_validation_end", "on_train_epoch_end")
_STAGES = ("ready", "started", "processed", "completed")
"""Lightning counts how many epochs or batches have reached each of these."""


def find_missing_name(trainer: Any, combined_loader: Any) -> str | None:
    """Return a private name that this Lightning lacks; None if it has all. Any ``CombinedLoader`` will do."""
    names_by_owner: list[tuple[Any, tuple[str, ...]]] = [
        (trainer.fit_loop, LOOP_NAMES),
        (combined_loader, LOADER_NAMES),
    ]
    names_by_owner += [(saver, SAVER_NAMES) for saver in list_savers(trainer)]
    names_by_owner += [(stopper, STOPPER_NAMES) for stopper in trainer.early_stopping_callbacks]
    for owner, names in names_by_owner:
        for name in names:
            try:
                attrgetter(name)(owner)
            except AttributeError:
                return f"{type(owner).__name__}.{name}"
    return None


def _is_lightnings(part: Any) -> bool:
    return getattr(part, "__module__", "").startswith(("lightning.", "lightning_fabric.", "pytorch_lightning."))


class Wrappers:
    """Replaces methods of single objects, and takes all that back."""

    def __init__(self) -> None:
        self._replaced: list[tuple[Any, str, Any]] = []
        """Each object, the method's name, and what the object itself had under that name."""

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Let ``wrapper`` take the calls of a method. It gets that method as its first argument."""
        self._replaced.append((owner, name, vars(owner).get(name)))
        setattr(owner, name, _Wrapped(wrapper, getattr(owner, name)))

    def remove(self) -> None:
        """Give each object its methods back."""
        while self._replaced:
            owner, name, own_method = self._replaced.pop()
            if own_method is None:
                vars(owner).pop(name, None)
            else:
                setattr(owner, name, own_method)


@dataclass(frozen=True, slots=True)
class _Wrapped:
    wrapper: Callable[..., Any]
    method: Callable[..., Any]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.wrapper(self.method, *args, **kwargs)

    def __reduce__(self) -> Any:
        return self.method.__reduce__()  # a callback may be among the hyperparameters, and so in each checkpoint


class Place(Enum):
    """Where in the loop a checkpoint was saved."""

    IN_BATCH_END = "in a hook at the end of a batch, before its validation"
    AFTER_BATCH = "after a batch and its validation"
    IN_EPOCH_END = "after the batches of an epoch"
    AFTER_EPOCH = "after an epoch, such as after fit()"


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """Lightning's own counts in a checkpoint."""

    place: Place
    epoch: int
    batch_count: int
    """The batches of ``epoch`` that are done."""
    total_batch_count: int
    logged_step_count: int
    is_last_batch: bool
    loader_states: list[Any]
    """Those of rank 0."""


def read_progress(checkpoint: dict[str, Any]) -> Progress | None:
    """Return how far a checkpoint has come; None if it was saved within a batch or a validation, or before both."""
    try:
        loop = checkpoint["loops"]["fit_loop"]
        epochs = loop["epoch_progress"]["current"]
        batches = loop["epoch_loop.batch_progress"]
        place = _find_place(epochs, batches["current"], loop["epoch_loop.val_loop.batch_progress"]["current"])
        if place is None:
            return None
        return Progress(
            place=place,
            epoch=epochs["started"] - 1,
            batch_count=batches["current"]["ready"],
            total_batch_count=batches["total"]["ready"],
            logged_step_count=loop["epoch_loop.state_dict"]["_batches_that_stepped"],
            is_last_batch=batches["is_last_batch"],
            loader_states=loop["state_dict"].get("combined_loader", []),
        )
    except KeyError:  # a checkpoint with another layout is left to Lightning
        return None


def _find_place(epochs: dict[str, int], batches: dict[str, int], validation: dict[str, int]) -> Place | None:
    if epochs["started"] == 0 or epochs["ready"] != epochs["started"]:
        return None
    if epochs["completed"] == epochs["started"]:
        return Place.AFTER_EPOCH
    if epochs["processed"] == epochs["started"]:
        return Place.IN_EPOCH_END

    is_within_batch = batches["processed"] != batches["ready"]
    is_within_validation = validation["completed"] != validation["ready"]
    if batches["ready"] == 0 or is_within_batch or is_within_validation:
        return None
    return Place.AFTER_BATCH if batches["completed"] == batches["ready"] else Place.IN_BATCH_END


def find_weights_only() -> bool | None:
    """Find on the stack what the script has passed to ``fit()``. Lightning 2.5 lacks that argument, and loads all."""
    for frame, _ in walk_stack(sys._getframe(1)):
        if frame.f_code.co_name == "_fit_impl":
            weights_only: bool | None = frame.f_locals.get("weights_only", False)
            return weights_only
    return None


def mark_as_end_of_batch(checkpoint: dict[str, Any]) -> None:
    """Change a checkpoint in place, so that it looks as if saved in ``on_train_batch_end``.

    Raises:
        KeyError: The checkpoint has another layout.
    """
    loop = checkpoint["loops"]["fit_loop"]
    training = loop["epoch_loop.batch_progress"]
    validation = loop["epoch_loop.val_loop.batch_progress"]

    # In on_train_batch_end, the last batch is processed but not yet completed, and no validation has begun.
    for count in ("total", "current"):
        training[count]["completed"] = training[count]["processed"] - 1
        validation[count] = dict.fromkeys(validation[count], 0)
    validation["is_last_batch"] = False


class Loop:
    """The fit loop of a trainer."""

    def __init__(self, trainer: Any) -> None:
        self.trainer = trainer
        self._epochs = trainer.fit_loop
        self._batches = trainer.fit_loop.epoch_loop

    def wrap(self, wrappers: Wrappers, method: Method, wrapper: Callable[..., Any]) -> None:
        """Let ``wrapper`` take the calls of one of the loop's methods."""
        path, _, name = f"fit_loop.{method.value}".rpartition(".")
        wrappers.wrap(attrgetter(path)(self.trainer), name, wrapper)

    # --- where the loop is

    @property
    def batch_count(self) -> int:
        """The batches of this epoch that have begun."""
        return int(self._batches.batch_progress.current.ready)

    @property
    def total_batch_count(self) -> int:
        """The batches of all epochs that have begun."""
        return int(self._batches.batch_progress.total.ready)

    @property
    def is_in_batch(self) -> bool:
        """Whether a batch or one of its hooks is running."""
        return bool(self._batches.batch_progress.current.completed < self.batch_count)

    @property
    def is_accumulating(self) -> bool:
        """Whether the latest batch has left gradients for the next."""
        return bool(self._batches._should_accumulate())

    @property
    def is_last_batch(self) -> bool:
        """Whether the loaders have no further batch for this epoch."""
        return bool(self._batches._num_ready_batches_reached())

    @property
    def is_epoch_over(self) -> bool:
        """Whether the end of the epoch comes next, also because the training stops."""
        return bool(self._batches._is_training_done or (self.trainer.should_stop and self.may_stop))

    @property
    def may_stop(self) -> bool:
        """Whether the training has reached ``min_epochs`` and ``min_steps``."""
        return bool(self._epochs._can_stop_early)

    @property
    def is_restarting(self) -> bool:
        """Whether Lightning by itself would load the states of the loaders."""
        return bool(self._epochs.restarting)

    @property
    def metrics(self) -> dict[str, Any]:
        """What callbacks and schedulers can monitor. ``trainer.callback_metrics`` would make collectives."""
        metrics: dict[str, Any] = self.trainer._logger_connector._callback_metrics
        return metrics

    # --- moving the loop

    def enter_epoch(self, progress: Progress, *, batch_count: int) -> None:
        """Set all counts as they are between two batches of an epoch, and make Lightning forget that it resumes."""
        epoch = progress.epoch
        epochs = {"ready": epoch + 1, "started": epoch + 1, "processed": epoch, "completed": epoch}
        self._epochs.epoch_progress.load_state_dict({"total": epochs, "current": epochs})

        total_batch_count = progress.total_batch_count - progress.batch_count + batch_count
        batches = {"total": dict.fromkeys(_STAGES, total_batch_count), "current": dict.fromkeys(_STAGES, batch_count)}
        self._batches.batch_progress.load_state_dict(batches | {"is_last_batch": progress.is_last_batch})
        self._batches._batches_that_stepped = progress.logged_step_count

        for loop in (self._epochs, self._batches, self._batches.val_loop):
            loop.on_iteration_done()
        if interval := self.trainer.reload_dataloaders_every_n_epochs:
            self._epochs._last_train_dl_reload_epoch = epoch - epoch % interval

    def rewind(self, batch_count: int) -> None:
        """Count the latest batches as not done."""
        self._batches.batch_progress.increment_by(-batch_count)

    def leave_epoch(self) -> None:
        """Count the epoch as done, without any hook."""
        self._epochs.epoch_progress.increment_processed()
        self._epochs.epoch_progress.increment_completed()

    def start_training(self) -> None:
        """Do what Lightning does before its first epoch, with the hook ``on_train_start``."""
        self._epochs.reset()
        self._epochs.on_run_start()

    def end_training(self) -> None:
        """Call the hook ``on_train_end``."""
        self._epochs.on_run_end()

    def count_logged_step(self) -> None:
        """Advance the step under which the loggers file their values."""
        self._batches._batches_that_stepped += 1

    def update_plateau_schedulers(self, interval: str) -> None:
        """Update those that are due after this ``"step"`` or ``"epoch"``."""
        self._batches.update_lr_schedulers(interval, update_plateau_schedulers=True)

    # --- the loaders

    @property
    def loaders(self) -> list[Any]:
        """The loaders for the training. Setting them changes what the next start of the loaders uses."""
        return _flatten(self._epochs._combined_loader)

    @loaders.setter
    def loaders(self, loaders: list[Any]) -> None:
        self._epochs._combined_loader.flattened = loaders

    @property
    def validation_loaders(self) -> list[Any]:
        """Empty until Lightning has asked for them."""
        return _flatten(self._batches.val_loop._combined_loader)

    @property
    def cycles_short_loaders(self) -> bool:
        """Whether a loader starts again if another one has more batches."""
        return bool(self._epochs._combined_loader._mode == "max_size_cycle")

    @property
    def prefetched_count(self) -> int:
        """The batches that Lightning has fetched ahead. It does so to find the end of a loader without a length."""
        return len(getattr(self._epochs._data_fetcher, "batches", ()))

    def set_up_validation_loaders(self) -> None:
        """Let Lightning ask the script for them, unless it has. That makes a collective."""
        self.trainer.validating = True
        self._batches.val_loop.setup_data()
        self.trainer.training = True

    def read_loader_states(self) -> list[Any]:
        """Return the states of the loaders that have one."""
        return list(self._epochs._combined_loader._state_dicts())

    def load_loader_states(self, states: list[Any]) -> None:
        """Give each loader that has a state its own."""
        self._epochs._combined_loader._load_state_dicts(states)

    def wrap_loader_states(self, wrappers: Wrappers, wrapper: Callable[..., list[Any]]) -> None:
        """Let ``wrapper`` answer when a save asks for the states of the loaders."""
        wrappers.wrap(self._epochs._combined_loader, "_state_dicts", wrapper)


def _flatten(combined_loader: Any) -> list[Any]:
    return [] if combined_loader is None else list(combined_loader.flattened)


def count_batches_of_epoch(trainer: Any) -> int:
    """The index that a hook gets is wrong if the module fetches its own batches, with ``dataloader_iter``."""
    return int(trainer.fit_loop.batch_idx + 1)


def is_tuners_finder(finder: Any) -> bool:
    """Whether ``Tuner`` has added this ``LearningRateFinder``, which ends ``fit()`` after its search."""
    return bool(getattr(finder, "_early_exit", True))


def unwrap_sampler(sampler: Any) -> Any:
    """Return the script's own sampler, if Lightning has wrapped it to divide its samples among the ranks."""
    if _is_lightnings(type(sampler)):
        return getattr(getattr(sampler, "dataset", None), "_sampler", sampler)
    return sampler


def wrap_draw(wrappers: Wrappers, sampler: Any, wrapper: Callable[..., None]) -> None:
    """If Lightning has wrapped the script's sampler, let ``wrapper`` take the calls that draw an order from it."""
    if unwrap_sampler(sampler) is not sampler and hasattr(sampler.dataset, "reset"):
        wrappers.wrap(sampler.dataset, "reset", wrapper)


# --- the savers: each is a ModelCheckpoint


def list_savers(trainer: Any) -> list[Any]:
    """Return the trainer's ``ModelCheckpoint`` callbacks."""
    return [saver for saver in trainer.checkpoint_callbacks if hasattr(saver, "save_top_k")]


def find_default_folder(saver: Any, trainer: Any) -> str | None:
    """Return where a saver without ``dirpath`` would save; None if that is unknown."""
    resolve = getattr(saver, "_ModelCheckpoint__resolve_ckpt_dir", None)
    return None if resolve is None else str(resolve(trainer))


def has_own_hooks(saver: Any) -> bool:
    """Whether a subclass saves in a way of its own. It may then need the file as soon as it has asked for it."""
    return not all(_is_lightnings(getattr(saver, hook)) for hook in _HOOKS_THAT_SAVE)


def may_save_after_batch(saver: Any, step: int) -> bool:
    """Whether the saver's interval of steps or of time may end while the trainer is at this step."""
    interval = saver._every_n_train_steps
    return saver._train_time_interval is not None or (interval > 0 and step % interval == 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class SaverMemory:
    """What decides a saver's next save, and is missing from its own state."""

    saved_step: int
    """It saves no step twice."""
    awaits_validation: bool
    """A save was due, but needs a metric. Lightning 2.5.0 does not know that."""

    @classmethod
    def read(cls, saver: Any) -> SaverMemory:
        """Return the saver's present values."""
        awaits_validation = getattr(saver, "_defer_save_until_validation", False)
        return cls(saved_step=saver._last_global_step_saved, awaits_validation=awaits_validation)

    def restore(self, saver: Any) -> None:
        """Give the saver these values."""
        saver._last_global_step_saved = self.saved_step
        saver._defer_save_until_validation = self.awaits_validation


def set_saved_step(saver: Any, step: int) -> None:
    """Let the saver believe that it has saved this step last."""
    saver._last_global_step_saved = step


# --- AsyncCheckpointIO


def can_save_in_background(plugin: Any) -> bool:
    """Whether this ``AsyncCheckpointIO`` has the names that we need, and copies the tensors that it saves.

    Lightning 2.5.4 has added that copy, together with ``_ensure_setup``.
    """
    return all(hasattr(plugin, name) for name in ("_ensure_setup", "_error", "_executor"))


def call_after_saves(plugin: Any, action: Callable[[], None]) -> None:
    """Call ``action`` when the plugin's saves so far have ended, unless one has failed.

    The plugin raises an error of ``action`` as it raises that of a save: at its next save, or at its end.
    """

    def call_unless_failed() -> None:
        if plugin._error is not None:
            return
        try:
            action()
        except Exception as error:
            plugin._error = error

    if plugin._executor is not None:
        plugin._executor.submit(call_unless_failed)  # its only thread first finishes the saves
    elif plugin._error is None:
        action()
