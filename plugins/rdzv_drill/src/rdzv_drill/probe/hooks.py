"""Connects the probe to torch. Optimizers have public hooks; the other functions are wrapped."""

from __future__ import annotations

import functools
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from .batches import Batches
from .imports import after_import
from .journal import Journal
from .saves import Saves
from .updates import Updates

Function = Callable[..., Any]


def hook_into_torch(journal: Journal, last_step: int) -> None:
    """Watch this process from now on."""
    batches = Batches()
    updates = Updates(journal, batches, last_step)
    _watch_models(batches)
    _watch_loaders(batches)
    _watch_optimizers(updates)
    _watch_saves(Saves(journal, updates))


def _wrap(owner: Any, name: str) -> Callable[[Function], None]:
    """Replace a function by the decorated one, which gets the old one as its first argument."""

    def replace(new: Function) -> None:
        old = getattr(owner, name)

        @functools.wraps(old)
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            return new(old, *arguments, **keywords)

        setattr(owner, name, wrapper)

    return replace


def _watch_models(batches: Batches) -> None:
    """The global hooks of modules get no keywords before the call, and ``torch.compile`` would trace them."""
    thread = threading.local()

    @torch._disable_dynamo  # type: ignore[untyped-decorator]
    def enter(module: Any, arguments: object) -> Any:
        with suppress(Exception):  # such as the tensors of vmap, which have no values
            if _is_plain_call() and (module is None or next(module.parameters(), None) is not None):
                return [batches.enter(arguments)]
        return None

    @torch._disable_dynamo  # type: ignore[untyped-decorator]
    def leave(call: Any, output: object) -> None:
        with suppress(Exception):
            batches.leave(call, output)

    def observe(function: Function, module: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        if getattr(thread, "is_inside", False) or not (entered := enter(module, (*arguments, keywords))):
            return function(*arguments, **keywords)
        thread.is_inside = True
        try:
            output = function(*arguments, **keywords)
        finally:
            thread.is_inside = False
        leave(entered[0], output)
        return output

    call_module = torch.nn.Module.__call__

    @functools.wraps(call_module)
    def call(module: Any, /, *arguments: Any, **keywords: Any) -> Any:
        if torch.compiler.is_compiling():
            return call_module(module, *arguments, **keywords)
        return observe(call_module, module, (module, *arguments), keywords)

    torch.nn.Module.__call__ = call

    @_wrap(torch, "compile")
    def _compile(old: Function, /, *arguments: Any, **keywords: Any) -> Any:
        """A compiled function hides the modules that it calls, so its own arguments are the batch."""
        compiled, model = old(*arguments, **keywords), arguments[0] if arguments else keywords.get("model")
        if model is None or isinstance(model, torch.nn.Module):
            return compiled

        @functools.wraps(compiled)
        def call_compiled(*arguments: Any, **keywords: Any) -> Any:
            if torch.compiler.is_compiling():
                return compiled(*arguments, **keywords)
            return observe(compiled, None, arguments, keywords)

        return call_compiled


def _is_plain_call() -> bool:
    """Not so in a backward pass that computes activations anew, or while torch records the call for later."""
    if torch._C._current_graph_task_id() != -1 or torch.jit.is_tracing():
        return False
    return not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def _watch_loaders(batches: Batches) -> None:
    """A loader asks for indices ahead of time, and delivers their batches in the same order."""
    iterator = torch.utils.data.dataloader._BaseDataLoaderIter

    def asked(loader: Any) -> deque[Any]:
        queue: deque[Any] = vars(loader).setdefault("_rdzv_drill_indices", deque(maxlen=10_000))
        return queue

    @_wrap(iterator, "_reset")
    def _reset(old: Function, loader: Any, /, *arguments: Any, **keywords: Any) -> Any:
        asked(loader).clear()
        return old(loader, *arguments, **keywords)

    @_wrap(iterator, "_next_index")
    def _next_index(old: Function, loader: Any) -> Any:
        asked(loader).append(indices := old(loader))
        return indices

    @_wrap(iterator, "__next__")
    def _next(old: Function, loader: Any) -> Any:
        batch = old(loader)
        indices = asked(loader).popleft() if asked(loader) else None
        if threading.current_thread() is threading.main_thread():  # another thread runs ahead by any number of steps
            with suppress(Exception):  # the inputs of the model are the main evidence
                batches.deliver(loader._dataset, indices, batch, has_workers=loader._num_workers > 0)
        return batch


def _watch_optimizers(updates: Updates) -> None:
    register_optimizer_step_pre_hook(torch._disable_dynamo(lambda *arguments: updates.begin(*arguments)))
    register_optimizer_step_post_hook(torch._disable_dynamo(lambda *arguments: updates.end(*arguments)))

    @_wrap(torch.amp.GradScaler, "step")
    def _step(old: Function, scaler: Any, /, optimizer: Any, *arguments: Any, **keywords: Any) -> Any:
        if not scaler.is_enabled():
            return old(scaler, optimizer, *arguments, **keywords)
        updates.scaler, count = scaler, updates.count
        try:
            result = old(scaler, optimizer, *arguments, **keywords)
            if updates.count == count:
                updates.skip(optimizer)
            return result
        finally:
            updates.scaler = None


def _watch_saves(saves: Saves) -> None:
    def ask(old: Function, /, *arguments: Any, **keywords: Any) -> Any:
        if not torch.compiler.is_compiling():
            saves.note_state()
        return old(*arguments, **keywords)

    def write(old: Function, /, *arguments: Any, **keywords: Any) -> Any:
        result = old(*arguments, **keywords)
        saves.note_write(arguments[:1])
        return result

    _wrap(torch.nn.Module, "state_dict")(ask)
    _wrap(torch.optim.Optimizer, "state_dict")(ask)
    _wrap(torch, "save")(write)
    after_import("safetensors.torch", lambda: _wrap(sys.modules["safetensors.torch"], "save_file")(write))
    sys.addaudithook(saves.audit)
