"""Connects the probe, the drill's code inside the job, to torch.

Optimizers have public hooks; the other functions are wrapped.
"""

from __future__ import annotations

import functools
import json
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from .batches import Batches
from .guard import Guard
from .imports import after_import
from .journal import INTERRUPT, Journal
from .loaders import Epoch
from .records import Save
from .saves import Saves
from .surveys import TensorSurveys
from .targets import Targets
from .updates import Updates, is_capturing

Function = Callable[..., Any]


def hook_into_torch(journal: Journal, guard: Guard) -> None:
    """Record this process's model calls, batches, optimizer steps and saves in the journal from now on.

    If the drill asks for a kill during a save, also prepare to stop the job there.
    """
    batches = Batches()
    updates = Updates(journal, batches)

    # The drill passes a JSON pair. Its first item is the earliest save to interrupt, or null to interrupt none.
    # Its second item holds the times at which the job's previous training began and ended.
    earliest_save, previous_training = json.loads(os.environ[INTERRUPT])
    to_interrupt = Save(**earliest_save) if earliest_save else None

    # This process resumes from files that were written during the previous training. ``targets`` interrupts a save
    # where it replaces one of them. A resume needs these files, so a kill there shows whether the save is atomic.
    training_began_at, training_ended_at = previous_training
    targets = Targets(training_began_at, training_ended_at)
    saves = Saves(journal, guard, updates, to_interrupt, targets)

    observe = _make_observer(batches, updates.tensor_surveys)
    _watch_modules(observe)
    _watch_compiled_functions(observe)
    _watch_loaders(batches)
    _watch_optimizers(updates)
    _watch_saves(saves)
    _watch_safetensors(saves)
    sys.addaudithook(saves.audit)
    _watch_graphs(journal)


def _wrap(owner: Any, name: str) -> Callable[[Function], None]:
    """Return a decorator that puts a function in the place of ``owner.name``. It gets the old one as first argument."""

    def replace(new: Function) -> None:
        old = getattr(owner, name)

        @functools.wraps(old)
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            return new(old, *arguments, **keywords)

        setattr(owner, name, wrapper)

    return replace


def _precede(owner: Any, name: str, act: Callable[[], None]) -> None:
    """Call ``act`` before each call of a function."""

    @_wrap(owner, name)
    def _call(old: Function, /, *arguments: Any, **keywords: Any) -> Any:
        if not torch.compiler.is_compiling():  # torch.compile would trace the probe
            act()
        return old(*arguments, **keywords)


def _make_observer(batches: Batches, tensor_surveys: TensorSurveys) -> Function:
    """Return ``observe()``, which calls a module or a compiled function, and notes its inputs and outputs."""
    thread = threading.local()

    @torch._disable_dynamo  # type: ignore[untyped-decorator]
    def enter(module: Any, arguments: object) -> tuple[bool, Any]:
        """Note that a module is about to be called. Pass an outermost call of a model on to ``batches``.

        Return whether it is one, and the record for ``leave()``. ``module`` is None for a compiled function.
        ``observe()`` sets ``is_inside`` while a model runs.
        """
        with suppress(Exception):  # such as the tensors of vmap, which have no values
            tensor_surveys.note_module_call(module)
            # Only the outermost call gets the batch as its arguments. Inner modules get activations.
            if getattr(thread, "is_inside", False) or not _is_plain_call():
                return False, None
            tensor_surveys.before_forward_pass()
            # A compiled function or a module with parameters is a model. A loss or a transform has no parameters.
            is_model = module is None or next(module.parameters(), None) is not None
            if is_model:
                return True, batches.enter(arguments)
        return False, None

    @torch._disable_dynamo  # type: ignore[untyped-decorator]
    def leave(call: Any, output: object) -> None:
        with suppress(Exception):  # an error of the probe must not reach the script
            batches.leave(call, output)

    def observe(function: Function, module: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        """Call ``function``, and pass its inputs and output to ``batches`` if it is an outermost call of a model.

        While that runs, ``is_inside`` keeps the model's inner modules from counting as models.
        """
        is_call_of_model, call = enter(module, (*arguments, keywords))
        if not is_call_of_model:
            return function(*arguments, **keywords)

        thread.is_inside = True
        try:
            output = function(*arguments, **keywords)
        finally:
            thread.is_inside = False
        leave(call, output)
        return output

    return observe


def _watch_modules(observe: Function) -> None:
    """Wrap ``Module.__call__``.

    Torch's global hooks would not do. They get no keywords before a call. Also, ``torch.compile`` traces them.
    """
    call_module = torch.nn.Module.__call__

    @functools.wraps(call_module)
    def call(module: Any, /, *arguments: Any, **keywords: Any) -> Any:
        if torch.compiler.is_compiling():
            return call_module(module, *arguments, **keywords)
        return observe(call_module, module, (module, *arguments), keywords)

    torch.nn.Module.__call__ = call


def _watch_compiled_functions(observe: Function) -> None:
    """Observe the calls of compiled functions. The probe cannot see the modules that such a function calls."""

    @_wrap(torch, "compile")
    def _compile(old: Function, /, *arguments: Any, **keywords: Any) -> Any:
        compiled = old(*arguments, **keywords)
        model = arguments[0] if arguments else keywords.get("model")
        # Without a model, torch returns a decorator. A compiled module is still a module, and is watched as one.
        if model is None or isinstance(model, torch.nn.Module):
            return compiled

        @functools.wraps(compiled)
        def call_compiled(*arguments: Any, **keywords: Any) -> Any:
            if torch.compiler.is_compiling():
                return compiled(*arguments, **keywords)
            return observe(compiled, module=None, arguments=arguments, keywords=keywords)

        return call_compiled


def _is_plain_call() -> bool:
    """False for a call that recomputes activations in a backward pass, or that is traced or captured for later."""
    is_in_backward = torch._C._current_graph_task_id() != -1
    return not is_in_backward and not torch.jit.is_tracing() and not is_capturing()


def _watch_loaders(batches: Batches) -> None:
    """Note each batch that a ``DataLoader`` delivers, and the indices that its sampler has chosen for it."""
    iterator = torch.utils.data.dataloader._BaseDataLoaderIter
    key = "_rdzv_drill_epoch"  # our attribute of each iterator

    def epoch_of(loader: Any) -> Epoch:
        """Return the object that follows this iterator's pass over its dataset. The first call creates it."""
        # setdefault() stores the new object. The get() before it avoids building an Epoch for each batch.
        epoch: Epoch = vars(loader).get(key) or vars(loader).setdefault(key, Epoch(loader))
        return epoch

    @_wrap(iterator, "_reset")
    def _reset(old: Function, loader: Any, /, *arguments: Any, **keywords: Any) -> Any:
        vars(loader).pop(key, None)  # with persistent workers, one iterator serves all epochs
        return old(loader, *arguments, **keywords)

    @_wrap(iterator, "_next_index")
    def _next_index(old: Function, loader: Any) -> Any:
        epoch = epoch_of(loader)
        indices = old(loader)
        epoch.undelivered_indices.append(indices)  # the Epoch takes them out again when their batch is delivered
        return indices

    @_wrap(iterator, "__next__")
    def _next(old: Function, loader: Any) -> Any:
        batch = old(loader)
        # Only the main thread counts. Another thread prefetches, so the step that gets its batch is unknown.
        if threading.current_thread() is threading.main_thread():
            with suppress(Exception):  # without this batch, the drill can still compare the inputs of the model
                batches.deliver(epoch_of(loader), batch)
        return batch


def _watch_optimizers(updates: Updates) -> None:
    """Record each ``step()`` of an optimizer, and each one that a gradient scaler skips."""
    # _disable_dynamo() keeps torch.compile from tracing the hooks.
    register_optimizer_step_pre_hook(torch._disable_dynamo(lambda *arguments: updates.begin(*arguments)))
    register_optimizer_step_post_hook(torch._disable_dynamo(lambda *arguments: updates.end(*arguments)))

    @_wrap(torch.amp.GradScaler, "step")
    def _step(old: Function, scaler: Any, /, optimizer: Any, *arguments: Any, **keywords: Any) -> Any:
        # A disabled scaler skips no step. And to read a tensor would break the capture of a CUDA graph.
        if not scaler.is_enabled() or is_capturing():
            return old(scaler, optimizer, *arguments, **keywords)

        # While this attribute is set, ``updates`` reads the scaler's scale into the record of each update.
        updates.scaler = scaler
        count_before = updates.count  # how many updates were recorded so far
        try:
            result = old(scaler, optimizer, *arguments, **keywords)
            if updates.count == count_before:  # after an overflow, the scaler does not call the optimizer
                updates.skip(optimizer)
            return result
        finally:
            updates.scaler = None


def _watch_saves(saves: Saves) -> None:
    """Tell ``saves`` when the script asks for a state, loads one, writes tensors, or starts a thread that may do so."""
    _precede(torch.nn.Module, "state_dict", saves.note_state)
    _precede(torch.optim.Optimizer, "state_dict", lambda: saves.note_state(of_optimizer=True))
    _precede(torch.nn.Module, "load_state_dict", saves.note_load)
    _precede(torch.optim.Optimizer, "load_state_dict", saves.note_load)

    @_wrap(torch, "save")
    def _save(old: Function, /, obj: Any, f: Any, *arguments: Any, **keywords: Any) -> None:
        saves.torch_save(lambda: old(obj, f, *arguments, **keywords), obj, f)

    @_wrap(threading.Thread, "start")
    def _start(old: Function, thread: threading.Thread) -> None:
        old(thread)
        saves.note_thread(thread)


def _watch_safetensors(saves: Saves) -> None:
    """Wrap safetensors' functions, if it gets imported. It opens its files in native code, without an audit event."""

    def save_file(old: Function, /, tensors: Any, filename: Any, *arguments: Any, **keywords: Any) -> Any:
        saves.safetensors_save(filename)
        return old(tensors, filename, *arguments, **keywords)

    def load_file(old: Function, /, filename: Any, *arguments: Any, **keywords: Any) -> Any:
        saves.note_read(filename)
        return old(filename, *arguments, **keywords)

    def wrap_functions() -> None:
        module = sys.modules["safetensors.torch"]
        _wrap(module, "save_file")(save_file)
        _wrap(module, "load_file")(load_file)

    after_import("safetensors.torch", wrap_functions)


def _watch_graphs(journal: Journal) -> None:
    _precede(torch.cuda.CUDAGraph, "capture_begin", lambda: journal.write("graph", None))
