"""A *tree* is a ``state_dict()``: dicts, lists and tuples around *leaves*. A *path* is the keys that lead to a leaf."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

import torch

type TreePath = tuple[Any, ...]
type Leaves = dict[TreePath, Any]

PLAIN_TYPES = frozenset({int, float, str, bool, type(None)})
_BRANCH_TYPES = frozenset({dict, OrderedDict, list, tuple})
_TENSOR_TYPES = frozenset({torch.Tensor, torch.nn.Parameter})


def list_leaves(tree: Any) -> Leaves:
    """Return the leaves by their paths."""
    if type(tree) not in _BRANCH_TYPES:
        return {(): tree}

    leaves: Leaves = {}
    _collect(tree, (), leaves)
    return leaves


def _collect(branch: Any, path: TreePath, leaves: Leaves) -> None:
    for key, child in _list_children(branch):
        if type(child) in _BRANCH_TYPES:
            _collect(child, (*path, key), leaves)
        else:
            leaves[*path, key] = child


def replace_leaves(tree: Any, new_leaves: Leaves, path: TreePath = ()) -> Any:
    """Return a tree with new branches, and with these leaves in place of those at their paths."""
    if type(tree) not in _BRANCH_TYPES:
        return new_leaves.get(path, tree)

    children = {}
    for key, child in _list_children(tree):
        if type(child) in _BRANCH_TYPES:
            children[key] = replace_leaves(child, new_leaves, (*path, key))
        else:
            children[key] = new_leaves.get((*path, key), child)

    if isinstance(tree, list | tuple):
        return type(tree)(children.values())
    if type(tree) is dict:
        return children

    ordered = OrderedDict(children)
    vars(ordered).update(vars(tree))  # a module's state has the versions of its layers there
    return ordered


def _list_children(branch: Any) -> Iterable[tuple[Any, Any]]:
    return branch.items() if isinstance(branch, dict) else enumerate(branch)


def is_dense(leaf: Any) -> bool:
    """Whether it is a tensor that consists only of its bytes."""
    if type(leaf) not in _TENSOR_TYPES or leaf.layout is not torch.strided:
        return False
    return not (leaf.is_quantized or leaf.is_nested or leaf.is_meta)


def is_sharded(leaf: Any) -> bool:
    """Whether it is a DTensor. Importing that class would take a second."""
    return isinstance(leaf, torch.Tensor) and hasattr(leaf, "device_mesh")


def has_tensors(tree: Any) -> bool:
    """Whether any leaf is a tensor."""
    return any(isinstance(leaf, torch.Tensor) for leaf in list_leaves(tree).values())


def describe(path: TreePath) -> str:
    """Return the place of a leaf in the script's dict, such as ``['values']['losses'][3]``."""
    return "".join(f"[{key!r}]" for key in path)
