"""All that the repairs use of Transformers and torch beyond their documented interfaces."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from traceback import walk_stack
from typing import Any

import torch
import transformers

from rdzv_training.folders import lookups

# Methods of the trainer.
LOAD_RESUMED_MODEL = "_load_from_checkpoint"
LOAD_BEST_MODEL = "_load_best_model"
LOAD_OPTIMIZER = "_load_optimizer_and_scheduler"
SAVE_OPTIMIZER = "_save_optimizer_and_scheduler"
SAVE_CHECKPOINT = "_save_checkpoint"
LOAD_GENERATORS = "_load_rng_state"
SAVE_GENERATORS = "_save_rng_state"
EVALUATE = "_evaluate"
GET_BATCHES = "get_batch_samples"
GET_TRAINING_LOADER = "get_train_dataloader"
GET_EVALUATION_LOADER = "get_eval_dataloader"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Wrapper:
    """Stands in for a method of one object. Unlike a closure, it survives a copy or a pickle of that object."""

    function: Callable[..., Any]
    method: Callable[..., Any]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function(self.method, *args, **kwargs)


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Let ``wrapper(method, ...)`` take the calls of a method of this one object. Do nothing if there is none."""
    unwrap(owner, name)
    if hasattr(owner, name):
        # A compiled model would pass setattr() on to the model inside it.
        vars(owner)[name] = _Wrapper(function=wrapper, method=getattr(owner, name))


def unwrap(owner: Any, name: str) -> None:
    """Undo :func:`wrap`, if it was called."""
    if not is_wrapped(owner, name):
        return
    method = vars(owner).pop(name).method
    if getattr(owner, name, None) != method:  # the script had replaced it before us
        vars(owner)[name] = method


def is_wrapped(owner: Any, name: str) -> bool:
    """Whether :func:`wrap` is in effect for this method."""
    return isinstance(vars(owner).get(name), _Wrapper)


def find_wrapper(owner: Any, name: str) -> Callable[..., Any] | None:
    """Return what :func:`wrap` was given for this method; None if it is not in effect."""
    wrapper = vars(owner).get(name)
    return wrapper.function if isinstance(wrapper, _Wrapper) else None


def is_trainers_own(method: Any) -> bool:
    """Whether neither a subclass nor the script has replaced this method of the trainer."""
    return bool(getattr(method, "__module__", None) == transformers.Trainer.__module__)


def calling_trainer() -> Any:
    """Find the trainer on the stack, since a callback is not given it. None if there is none."""
    for frame, _ in walk_stack(sys._getframe(1)):
        owner = frame.f_locals.get("self")
        if isinstance(owner, transformers.Trainer):
            return owner
    return None


def resumed_checkpoint() -> str | None:
    """Find on the stack from where the calling trainer resumes, which may be outside ``output_dir``."""
    for frame, _ in walk_stack(sys._getframe(1)):
        if frame.f_code.co_name == "_inner_training_loop":
            checkpoint = frame.f_locals.get("resume_from_checkpoint")
            return str(checkpoint) if checkpoint else None
    return None


def call_last(trainer: Any, callback: Any) -> bool:
    """Give this callback each later event after all other callbacks. Return False if the trainer does not list it."""
    handler = trainer.callback_handler
    others = [each for each in handler.callbacks if each is not callback]
    if len(others) == len(handler.callbacks):  # a callback of the script passes the events on to it
        return False
    handler.callbacks = [*others, callback]  # a new list, because the trainer is iterating over the present one
    return True


@contextmanager
def collect_rotations(trainer: Any, rotations: list[Callable[[], None]]) -> Iterator[None]:
    """Add the trainer's deletions of old checkpoints to this list, instead of making them."""
    if hasattr(trainer, "_rotate_checkpoints"):  # Transformers 4
        owner, name = trainer, "_rotate_checkpoints"
    else:
        owner, name = import_module("transformers.trainer"), "rotate_checkpoints"

    wrap(owner, name, lambda method, *args, **kwargs: rotations.append(partial(method, *args, **kwargs)))
    try:
        yield
    finally:
        unwrap(owner, name)


def get_batch_size(trainer: Any) -> int:
    """Return the batch size with which the trainer builds its training loader."""
    return int(trainer._train_batch_size)


def set_batch_size(trainer: Any, size: int) -> None:
    """Change that batch size, and the argument that it comes from."""
    trainer.args.per_device_train_batch_size = trainer._train_batch_size = size


def find_saver(trainer: Any) -> Any:
    """Return the model without the wrapper of ``torch.compile``. Its ``save_pretrained()`` writes the checkpoints."""
    return trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)


def has_whole_model(checkpoint: str) -> bool:
    """Whether the trainer has saved all weights of the model, and not just an adapter."""
    names = ("model.safetensors", "pytorch_model.bin")
    return any(lookups.exists(Path(checkpoint, name + ending)) for name in names for ending in ("", ".index.json"))


def is_peft_model(trainer: Any) -> bool:
    """Whether the trainer takes its model for a ``PeftModel``. It does not if that is compiled."""
    return any(kind.__module__.startswith("peft.") for kind in type(trainer.model).__mro__)


def list_adapters_tensors(model: Any) -> list[Any]:
    """Return the tensors that PEFT would save of this ``PeftModel``."""
    tensors = model.state_dict(keep_vars=True)
    stand_ins = {name: torch.empty(0) for name in tensors}  # PEFT would gather real shards from all ranks
    chosen = import_module("peft").get_peft_model_state_dict(model, stand_ins, model.active_adapter)

    chosen_ids = {id(stand_in) for stand_in in chosen.values()}  # its names differ from those in memory
    return [tensor for name, tensor in tensors.items() if id(stand_ins[name]) in chosen_ids]


def list_saved_buffers(model: Any) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of the buffers that are not declared as computed."""
    for name, buffer in model.named_buffers():
        path, _, attribute = name.rpartition(".")
        if attribute not in model.get_submodule(path)._non_persistent_buffers_set:
            yield name, buffer


def saves_shards_of_fsdp2(trainer: Any) -> bool:
    """Whether the model is sharded by FSDP2, and so are its checkpoints."""
    if not trainer.is_fsdp_enabled:
        return False
    plugin = trainer.accelerator.state.fsdp_plugin
    return getattr(plugin, "fsdp_version", 1) == 2 and "SHARDED" in str(plugin.state_dict_type)


def has_other_loader_of_weights(trainer: Any) -> bool:
    """Whether FSDP, DeepSpeed or SageMaker loads the model. They store it under the names that it has in memory."""
    return bool(trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled or transformers.utils.is_sagemaker_mp_enabled())


def generators_file(args: Any, checkpoint: str) -> Path:
    """Return the file in which the trainer stores the random generators of this rank."""
    return Path(checkpoint, f"rng_state_{args.process_index}.pth" if args.world_size > 1 else "rng_state.pth")


def read_generators_file(path: Path) -> dict[str, Any]:
    """Read that file as the trainer does."""
    with import_module("transformers.trainer").safe_globals():
        return dict(torch.load(path, weights_only=True))


def reads_ahead(loader: Any) -> bool:
    """Whether this is Accelerate's usual loader, which fetches each batch before it yields the previous one."""
    return type(loader).__name__ == "DataLoaderShard"


def base_of(loader: Any) -> Any:
    """Return torch's loader inside a loader of Accelerate, or else the loader itself."""
    return getattr(loader, "base_dataloader", loader)


def find_batch_sampler(loader: Any) -> Any:
    """Return the loader's batch sampler, without the wrapper by which Accelerate divides the batches among workers."""
    sampler = getattr(loader, "batch_sampler", None)
    return getattr(sampler, "batch_sampler", sampler)


def tells_batch_samplers_their_epoch() -> bool:
    """Whether the trainer reaches through the wrapper of Accelerate. It does since it has a sampler that needs that."""
    return hasattr(import_module("transformers.trainer_pt_utils"), "BatchRebalanceSampler")


def keeps_evaluation_loader(trainer: Any, loader: Any) -> bool:
    """Whether the trainer uses this very loader for its later evaluations too."""
    return any(loader is kept for kept in getattr(trainer, "_eval_dataloaders", {}).values())


@contextmanager
def watch_fetches(dataset: Any, watcher: Callable[[Callable[[], Any]], Any]) -> Iterator[None]:
    """Let ``watcher(fetch)`` make each batch that a loader takes from this dataset in this process."""
    fetcher_class = torch.utils.data._utils.fetch._MapDatasetFetcher
    fetch = fetcher_class.fetch

    def watched_fetch(fetcher: Any, indexes: Any) -> Any:
        if fetcher.dataset is not dataset:
            return fetch(fetcher, indexes)
        return watcher(partial(fetch, fetcher, indexes))

    fetcher_class.fetch = watched_fetch
    try:
        yield
    finally:
        fetcher_class.fetch = fetch


def ignored_weights(model: Any) -> list[str]:
    """Return patterns for the saved weights that a model declares to be obsolete."""
    return list(getattr(model, "_keys_to_ignore_on_load_unexpected", None) or ())


def renamings_of_version_4(model: Any) -> dict[str, str]:
    """Return the patterns of saved names, and their replacements. Transformers 4 has them from 4.52 on."""
    return dict(getattr(model, "_checkpoint_conversion_mapping", None) or {})


def list_rule_sets(model: Any) -> Iterator[list[Any]]:
    """Yield the sets of rules by which Transformers 5 may have saved this model, the likeliest first.

    Each rule turns saved tensors into tensors in memory. It is a fresh copy, because rules keep a state.
    """
    if not isinstance(model, transformers.PreTrainedModel):
        return
    try:
        find_rules = import_module("transformers.conversion_mapping").get_model_conversion_mapping
    except ImportError, AttributeError:
        return

    # Choose as save_pretrained() does: the rules that have loaded the model, or else those of its architecture.
    rules = getattr(model, "_weight_conversions", None)
    if rules is None:
        rules = [rule for rule in find_rules(model, add_legacy=False) if type(rule).__name__ != "PrefixChange"]
    yield deepcopy(rules)

    # The script may build its model in another way after a restart. These are the rules of from_pretrained().
    yield find_rules(model)


def would_save_other_names(rules: list[Any], names: Collection[str]) -> bool:
    """Whether a save by these rules cannot leave just the names that the model has in memory."""
    try:
        saving_rules = [rule.reverse_transform() for rule in rules]
    except NotImplementedError, ValueError:  # no save can use them, as with some quantizations
        return True
    return any(rule.rename_source_key(name)[0] not in names for name in names for rule in saving_rules)


def sort_names(names: list[str]) -> list[str]:
    """Sort as Transformers 5 does before it converts, so that expert 2 comes before expert 10."""
    return sorted(names, key=import_module("transformers.core_model_loading").dot_natural_key)


def apply_rules(rules: list[Any], name: str) -> tuple[str, Any, str | None]:
    """Return the name in memory for a saved name. If the tensor needs more than that, add its rule and pattern."""
    loading = import_module("transformers.core_model_loading")
    converters = [rule for rule in rules if isinstance(rule, loading.WeightConverter)]
    renamings = [rule for rule in rules if isinstance(rule, loading.WeightRenaming)]
    target, pattern = loading.rename_source_key(name, renamings, converters)

    converter = next((rule for rule in reversed(converters) if pattern in rule.source_patterns), None)
    return target, converter, pattern


def run_converter(converter: Any, model: Any, target: str, parts: list[tuple[str, str, Any]]) -> dict[str, Any]:
    """Make tensors in memory from saved ones. ``parts`` has the name, the pattern and the value of each."""
    for name, pattern, tensor in parts:
        converter.add_tensor(target, name, pattern, tensor)

    results = converter.convert(target, model=model, config=model.config)
    if isinstance(results, tuple):  # Transformers 5.0 also returns errors
        results = results[0]
    return {name: value[0] if isinstance(value, list) else value for name, value in results.items()}
