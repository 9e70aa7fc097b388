"""Loads a checkpoint into the script's objects."""

from __future__ import annotations

from collections.abc import Collection
from itertools import compress
from typing import Any

from torch.optim import Optimizer

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.checkpoints.saver import Saver
from rdzv_training.plain import checksums, parts, records
from rdzv_training.plain.extras import Extras
from rdzv_training.plain.loadable import AcceptedClasses
from rdzv_training.plain.records import Record
from rdzv_training.plain.state import EXTRAS, State
from rdzv_training.plain.trees import Leaves, list_leaves, replace_leaves
from rdzv_training.state.optimizers import count_weight_types, keep_state_types, undo_casts
lazy from rdzv_training.plain import shards  # it takes a second


class Reader:
    """One rank's view of the latest checkpoint. Creating it changes no object.

    Raises:
        TrainingRefused: This script or this number of ranks cannot resume from that checkpoint.
    """

    def __init__(self, saver: Saver, state: State, accepted: AcceptedClasses) -> None:
        self._saver = saver
        self._accepted = accepted
        self._url = str(saver.latest_url)
        self._sketches: dict[str, object] = {}
        """Of each part, as the first load has left it."""

        first = self._read_first_record()
        self.is_same_world = first.world == saver.ranks.world
        self._names_of_rank_0 = [*first.names, EXTRAS]

        # With another world size, each rank takes the place of rank 0.
        has_own_record = self.is_same_world and saver.ranks.rank > 0
        self.record = self._read_own_record() if has_own_record else first
        self._check_fit(state)

    def _read_own_record(self) -> Record:
        return records.decode(self._read_file(records.name_rank_file(self._saver.ranks.rank)))

    def _read_first_record(self) -> Record:
        try:
            content = self._read_file(records.name_rank_file(0))
        except FileNotFoundError:
            if not self._saver.is_latest_complete():  # then another job has just deleted it
                raise
            content = None

        if not isinstance(content, dict) or not {"format", "position", "way"} <= content.keys():
            raise TrainingRefused(
                f"A save function has written {self._url}. Load that checkpoint yourself, and give the dict a new "
                'folder. See "Continue an earlier run" in docs/checkpoints.md.'
            )
        if content["format"] > records.FORMAT:
            raise TrainingRefused(f"A later release of rdzv-core has written {self._url}. Upgrade this one.")
        return records.decode(content)

    def _check_fit(self, state: State) -> None:
        record = self.record
        missing = (state.parts | state.generators).keys() - record.names
        if missing:
            raise TrainingRefused(
                f"{self._url} lacks {min(missing)!r}, which the script now has in its dict. Remove that entry, or "
                "load the checkpoint yourself and use a new folder."
            )
        if record.is_tied_to_world and not self.is_same_world:
            raise TrainingRefused(
                f"{self._url} needs {record.world} workers, not {self._saver.ranks.world}, because its ranks have "
                "different parameters, optimizer states or places in the data. Use a fixed number of nodes."
            )

    def _read_file(self, file_name: str) -> Any:
        with self._saver.fetch_file(file_name).open("rb") as file:
            return self._accepted.load(file)

    def load(self, state: State) -> None:
        """Restore all parts. An optimizer gets only the groups that it had at the top of the interrupted epoch."""
        at_epoch = self.record.way.at_epoch
        group_counts = {name: len(groups) for name, groups in at_epoch["settings"].items()} if at_epoch else {}
        self._restore(state, [*state.parts, EXTRAS], group_counts)
        if at_epoch:
            self._sketches = _sketch(state)

    def load_again(self, state: State) -> None:
        """On all ranks: restore the parts that the code at the top of the epoch has changed by running again."""
        sketches = _sketch(state)
        changed = {name for name, sketch in sketches.items() if sketch != self._sketches.get(name)}

        # A part's load may be a collective. The ranks' dicts may differ, as when only rank 0 keeps an average.
        has_changed_anywhere = self._saver.ranks.are_true_on_any([name in changed for name in self._names_of_rank_0])
        changed.update(compress(self._names_of_rank_0, has_changed_anywhere))

        # The last groups of an optimizer may still be missing.
        names = [name for name in sketches if name in changed or name in self.record.added_groups]
        if names and self.record.trees is not None:  # a part may have taken these very tensors, and changed them
            self.record = self._read_own_record()
        self._restore(state, names, {})

    def _restore(self, state: State, names: Collection[str], group_counts: dict[str, int]) -> None:
        if not names:
            return

        live, extras = state.read()
        self._add_groups(state, extras, group_counts)
        live_leaves = list_leaves(live) if self.record.shards else {}

        for name in names:  # one at a time, so that the host needs less memory
            tree = self._read_tree(name, state, live_leaves)
            if name in state.optimizers:
                tree = parts.omit_later_groups(tree, group_counts[name]) if name in group_counts else tree
                self._restore_optimizer(state, name, tree)
            else:
                parts.restore(extras if name == EXTRAS else state.parts[name], tree)

    def _restore_optimizer(self, state: State, name: str, tree: Any) -> None:
        optimizer = state.optimizers[name]
        with keep_state_types(state.optimizers.values(), self.record.weight_types):
            parts.restore(optimizer, tree)

        loads_as_torch_does = type(optimizer).load_state_dict is Optimizer.load_state_dict and "state" in tree
        if loads_as_torch_does and self.record.weight_types == count_weight_types(state.optimizers.values()):
            undo_casts(optimizer, tree)

    def _add_groups(self, state: State, extras: Extras, group_counts: dict[str, int]) -> None:
        for name, optimizer in state.optimizers.items():
            for number, places in self.record.added_groups.get(name, {}).items():
                is_wanted = name not in group_counts or number < group_counts[name]
                if not is_wanted or number < len(optimizer.param_groups):
                    continue

                parameters: list[Any] = [extras.model_parameters[place] for place in places]
                if "param_names" in optimizer.param_groups[0]:  # then each group needs names, which the load replaces
                    parameters = [("", parameter) for parameter in parameters]
                optimizer.add_param_group({"params": parameters})

    def _read_tree(self, name: str, state: State, live_leaves: Leaves) -> Any:
        """Put a part's tree together from this rank's file, rank 0's file, and the shards."""
        record = self.record
        if record.trees is None:  # rank 0's trees have their own files
            own_tree = self._read_file(records.name_part_file(name))
        else:
            own_tree = record.trees[name]
        tree = {name: own_tree}  # each path in the record begins with the name

        found: Leaves = {}
        if shared := [path for path in record.shared if path[0] == name]:
            of_rank_0 = list_leaves({name: self._read_file(records.name_part_file(name))})
            found |= {path: of_rank_0[path] for path in shared}
        if descriptions := {path: each for path, each in record.shards.items() if path[0] == name}:
            found |= shards.read(self._url, descriptions, live_leaves)
        if on_device := [path for path in record.on_device if path[0] == name]:
            leaves = list_leaves(tree) | found
            device = state.find_device()
            found |= {path: leaves[path].to(device) for path in on_device}

        return replace_leaves(tree, found)[name] if found else own_tree


def _sketch(state: State) -> dict[str, object]:
    """An optimizer's settings are left out, because the loop restores them from its own copy."""
    trees, _ = state.read()
    sketches = {}
    for name, tree in trees.items():
        if name in state.optimizers:
            tree = {key: value for key, value in tree.items() if key != "param_groups"}
        sketches[name] = checksums.sketch(list_leaves(tree).values())
    return sketches
