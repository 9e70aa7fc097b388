"""Reads and sets each kind of object that a script may name in its dict. Such an object is a *part*."""

from __future__ import annotations

from typing import Any

import torch
from torch.optim import Optimizer

from rdzv_training.state.loaders import has_state


def read(part: Any) -> Any:
    """Return a tree that shares the part's tensors."""
    if _is_zero(part):  # its state_dict() works only after a costly gathering
        return {"local": read(part.optim), "param_groups": read_settings(part)}
    if has_state(part):
        return part.state_dict()
    return dict(part) if isinstance(part, dict) else part


def restore(part: Any, tree: Any) -> None:
    """Set what :func:`read` has returned."""
    if _is_zero(part):
        restore(part.optim, tree["local"])
        restore_settings(part, tree["param_groups"])
    elif has_state(part):
        part.load_state_dict(tree)
    elif fill(part, tree) is not part:
        raise ValueError(f"The checkpoint has {_describe(tree)} where the script has {_describe(part)}.")


def _is_zero(part: Any) -> bool:
    return isinstance(part, Optimizer) and hasattr(part, "consolidate_state_dict")


def _describe(value: Any) -> str:
    if isinstance(value, torch.Tensor):
        return f"a tensor of the shape {list(value.shape)} and the type {value.dtype}"
    return f"a {type(value).__name__}"


def fill(live: Any, saved: Any) -> Any:
    """Return ``live`` with the content of ``saved``; or ``saved`` itself, if that does not fit into ``live``.

    Containers and tensors change in place, because the script may know them by other names too.
    """
    if isinstance(live, dict) and isinstance(saved, dict):
        items = {key: fill(live.get(key), value) for key, value in saved.items()}
        live.clear()
        live.update(items)
    elif isinstance(live, list) and isinstance(saved, list):
        live[:] = [*map(fill, live, saved, strict=False), *saved[len(live) :]]
    elif _are_alike_tensors(live, saved):
        with torch.no_grad():  # a detached sparse tensor would take the copy alone
            live.copy_(saved)
    elif _are_alike_arrays(live, saved):
        live[...] = saved
    else:
        return saved
    return live


def _are_alike_tensors(live: Any, saved: Any) -> bool:
    if not isinstance(live, torch.Tensor) or not isinstance(saved, torch.Tensor) or live.is_inference():
        return False
    return (live.shape, live.dtype) == (saved.shape, saved.dtype)


def _are_alike_arrays(live: Any, saved: Any) -> bool:
    if type(live).__name__ != "ndarray" or type(saved) is not type(live):
        return False
    return (live.shape, live.dtype) == (saved.shape, saved.dtype) and bool(live.flags.writeable)


# --- optimizers


def list_parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    """Return what an optimizer trains."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def read_settings(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the learning rate and the other settings of each group."""
    groups = optimizer.param_groups
    return [{key: value for key, value in group.items() if key not in ("params", "param_names")} for group in groups]


def restore_settings(optimizer: Optimizer, settings: list[dict[str, Any]]) -> None:
    """Set what :func:`read_settings` has returned, also if the optimizer has got further groups since."""
    for group, saved in zip(optimizer.param_groups, settings, strict=False):
        group.update({key: fill(group.get(key), value) for key, value in saved.items()})


def omit_later_groups(tree: Any, group_count: int) -> Any:
    """Return an optimizer's tree with only its first groups."""
    if len(tree["param_groups"]) <= group_count:
        return tree

    groups = tree["param_groups"][:group_count]
    if "local" in tree:
        return {"local": omit_later_groups(tree["local"], group_count), "param_groups": groups}

    omitted = {number for group in tree["param_groups"][group_count:] for number in group["params"]}
    moments = {key: value for key, value in tree["state"].items() if key not in omitted}
    return tree | {"state": moments, "param_groups": groups}
