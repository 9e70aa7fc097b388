"""Turns the tensors of a checkpoint into those that the model has in memory.

Transformers saves many models in their original format: under other names, or with one tensor for each expert.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from rdzv_training.huggingface.resume import internals


@dataclass(frozen=True, slots=True, kw_only=True)
class _Group:
    """Saved tensors that are converted together, such as the experts of one layer."""

    converter: Any
    patterns_by_name: dict[str, str] = field(default_factory=dict)
    """The pattern of the converter that each saved name matches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Plan:
    """What becomes of the saved tensors. A tensor that it does not mention stays as it is."""

    targets_by_name: dict[str, str] = field(default_factory=dict)
    """The name in memory. All tensors of a group have the name of its first result."""
    groups_by_target: dict[str, _Group] = field(default_factory=dict)


class Conversion:
    """Converts one checkpoint, whose files may come in any order.

    Args:
        model: The model whose ``save_pretrained()`` may have written the checkpoint. Any other module has no rules.
        names: The names of the tensors in memory.
        saved_names: The names in all files of the checkpoint.
    """

    def __init__(self, model: Any, names: Collection[str], saved_names: list[str]) -> None:
        self._model = model
        self._plan = _choose_plan(model, names, saved_names)
        self._waiting: dict[str, Any] = {}
        """Saved tensors whose group continues in another file."""

    @property
    def is_needed(self) -> bool:
        """Whether any tensor changes."""
        return bool(self._plan.targets_by_name)

    def convert(self, saved: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the tensors of one file in portions. A portion takes at most the memory of one group."""
        renamed = {}
        for name, tensor in saved.items():
            target = self._plan.targets_by_name.get(name, name)
            if target in self._plan.groups_by_target:
                self._waiting[name] = tensor
            else:
                renamed[target] = tensor
        yield renamed

        for target, group in self._plan.groups_by_target.items():
            if group.patterns_by_name.keys() <= self._waiting.keys():
                parts = [(name, pattern, self._waiting.pop(name)) for name, pattern in group.patterns_by_name.items()]
                yield internals.run_converter(deepcopy(group.converter), self._model, target, parts)


def _choose_plan(model: Any, names: Collection[str], saved_names: list[str]) -> _Plan:
    """Return the first plan that gives each saved tensor a place, or else the plan that leaves the fewest without."""

    def count_unplaced(plan: _Plan) -> int:
        return len([name for name in saved_names if plan.targets_by_name.get(name, name) not in names])

    plans = []
    for plan in _list_plans(model, names, saved_names):
        if count_unplaced(plan) == 0:
            return plan
        plans.append(plan)
    return min(plans, key=count_unplaced)


def _list_plans(model: Any, names: Collection[str], saved_names: list[str]) -> Iterator[_Plan]:
    # Known names do not prove that nothing was converted: a rule may permute a tensor, or swap two names. But if a
    # conversion would have left other names, the checkpoint has the format of the memory.
    are_all_known = all(name in names for name in saved_names)
    for rules in internals.list_rule_sets(model):
        if are_all_known and internals.would_save_other_names(rules, names):
            yield _Plan()
        yield _plan_by_rules(rules, names, saved_names, f"{model.base_model_prefix}.")

    yield _plan_by_patterns(internals.renamings_of_version_4(model), names, saved_names)


def _plan_by_rules(rules: list[Any], names: Collection[str], saved_names: list[str], prefix: str) -> _Plan:
    plan = _Plan()
    for name in internals.sort_names(saved_names):
        target, converter, pattern = internals.apply_rules(rules, name)

        # As in from_pretrained(), a rule may add or omit the prefix of the base model. If that does not explain an
        # unknown result, the tensor may still fit under its own name.
        if target not in names and name not in names:
            target = prefix + target if prefix + target in names else target.removeprefix(prefix)
        if target not in names:
            continue

        if converter is not None and pattern is not None:
            group = plan.groups_by_target.setdefault(target, _Group(converter=converter))
            group.patterns_by_name[name] = pattern
        elif target == name:
            continue
        plan.targets_by_name[name] = target
    return plan


def _plan_by_patterns(replacements: dict[str, str], names: Collection[str], saved_names: list[str]) -> _Plan:
    plan = _Plan()
    for name in saved_names:
        pattern = next((pattern for pattern in replacements if re.search(pattern, name)), None)
        if pattern is not None and name not in names:
            plan.targets_by_name[name] = re.sub(pattern, replacements[pattern], name)
    return plan
