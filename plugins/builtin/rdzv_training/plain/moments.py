"""A *moment* is a copy of all that is small enough to copy in each epoch. It is a part of the stored format.

It contains the random generators, the values without tensors, the settings of the optimizers, and the states of the
loader's samplers. A resume goes through three moments: the top of the epoch, the start of its pass, and the save. So
the code at the top sees what it saw the first time, and the sampler draws the same order.
"""

from __future__ import annotations

import copy
import json
from typing import Any

from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.plain import parts
from rdzv_training.plain.checksums import sum_value
from rdzv_training.plain.records import Moment
from rdzv_training.plain.state import State
from rdzv_training.plain.trees import has_tensors
from rdzv_training.state import generators
from rdzv_training.state.loaders import find_sampler, has_state


class Moments:
    """Reads and restores moments."""

    def __init__(self, ranks: Ranks, fresh: State, fresh_trees: dict[str, Any]) -> None:
        self._ranks = ranks
        other_names = fresh.parts.keys() - fresh.models.keys() - fresh.optimizers.keys()
        self._small_names = {
            name for name in other_names if _is_dict(fresh.parts[name]) or not has_tensors(fresh_trees[name])
        }
        """The ``state_dict()`` of any other part may be costly."""

    def read(self, state: State, loader: Any = None) -> Moment:
        """Return the present moment. It draws no random number."""
        small_parts = {name: part for name, part in state.parts.items() if name in self._small_names}
        moment = {
            "generators": {name: _encode(each) for name, each in _list_generators(state, loader).items()},
            "values": {name: tree for name, part in small_parts.items() if (tree := _read_small(part)) is not None},
            "settings": {name: parts.read_settings(each) for name, each in state.optimizers.items()},
            "samplers": {name: each.state_dict() for name, each in _list_samplers(loader).items()},
            "ddp_syncs_buffers": {name: each.require_forward_param_sync for name, each in state.ddp_wrappers.items()},
        }
        return copy.deepcopy(moment)

    def restore(self, moment: Moment, state: State, loader: Any = None, *, new_seed: int | None = None) -> None:
        """Go back to a moment. After a change of the world size, it is rank 0's: pass ``new_seed`` on all ranks."""
        moment = copy.deepcopy(moment)
        for name, part in state.parts.items():
            if name in moment["values"]:
                _restore_small(part, moment["values"][name])
            if name in moment["settings"]:
                parts.restore_settings(part, moment["settings"][name])
        for name, wrapper in state.ddp_wrappers.items():
            wrapper.require_forward_param_sync = moment["ddp_syncs_buffers"].get(name, True)

        self._restore_samplers(moment["samplers"], _list_samplers(loader), is_same_world=new_seed is None)
        self._restore_generators(moment["generators"], _list_generators(state, loader), new_seed)

    def _restore_samplers(self, saved: dict[str, Any], samplers: dict[str, Any], *, is_same_world: bool) -> None:
        """At another world size, a sampler that differs between the ranks keeps its fresh state."""
        names = samplers.keys() & saved.keys()
        if not is_same_world:
            names -= self._find_unequal(saved, {name: each.state_dict() for name, each in samplers.items()})

        for name in names:
            samplers[name].load_state_dict(saved[name])

    def _restore_generators(self, saved: dict[str, str], live: dict[str, Any], new_seed: int | None) -> None:
        """At another world size, rank 0's state would make all ranks draw alike. So those that differ get a seed."""
        names = live.keys() & saved.keys()
        if new_seed is not None:
            unequal = self._find_unequal(saved, {name: _encode(each) for name, each in live.items()})
            for name in names & unequal:
                generators.seed(live[name], sum_value((_encode(live[name]), new_seed)))
            names -= unequal

        for name in names:
            generators.set_state(live[name], json.loads(saved[name]))

    def _find_unequal(self, saved: dict[str, Any], live: dict[str, Any]) -> set[str]:
        """On all ranks: return those of the saved names whose live states differ between the ranks."""
        if not saved:
            return set()
        sums = [sum_value(live.get(name)) for name in saved]
        differences = [own != first for own, first in zip(sums, self._ranks.broadcast(*sums), strict=True)]
        return {name for name, differs in zip(saved, self._ranks.are_true_on_any(differences), strict=True) if differs}


def _encode(generator: Any) -> str:
    return json.dumps(generators.read_state(generator))


def _list_generators(state: State, loader: Any) -> dict[str, Any]:
    found = generators.list_global_generators(state.find_device())
    found |= {f"named {name}": generator for name, generator in state.generators.items()}

    owners = {"loader": loader, "dataset": getattr(loader, "dataset", None), **_list_orders(loader)}
    for role, owner in owners.items():
        attributes = getattr(owner, "__dict__", {})
        found |= {f"{role}.{name}": each for name, each in attributes.items() if generators.is_generator(each)}
    return found


def _list_orders(loader: Any) -> dict[str, Any]:
    return {"batch_sampler": getattr(loader, "batch_sampler", None), "sampler": find_sampler(loader)}


def _list_samplers(loader: Any) -> dict[str, Any]:
    """The state of torchdata's distributed sampler is only a position, which it would apply to the following pass."""
    orders = _list_orders(loader)
    return {role: each for role, each in orders.items() if has_state(each) and not hasattr(each, "next_yielded")}


def _is_dict(part: Any) -> bool:
    return isinstance(part, dict) and not has_state(part)


def _read_small(part: Any) -> Any:
    """Return the entries of a dict that have no tensors; or the tree of another part, unless it has tensors."""
    if _is_dict(part):
        return {key: value for key, value in part.items() if not has_tensors(value)}

    tree = parts.read(part)
    return None if has_tensors(tree) else tree


def _restore_small(part: Any, tree: Any) -> None:
    """A value that has got tensors since that moment stays as it was loaded: no later moment could bring it back."""
    if not _is_dict(part):
        if _read_small(part) is not None:
            parts.restore(part, tree)
        return

    for key in _read_small(part).keys() - tree.keys():
        del part[key]
    for key, value in tree.items():
        if not has_tensors(part.get(key)):
            part[key] = parts.fill(part.get(key), value)
