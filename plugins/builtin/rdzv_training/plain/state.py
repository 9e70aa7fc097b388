"""The dict in which a script names what is saved."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch.nn.parallel import DataParallel, DistributedDataParallel

from rdzv_training.plain import parts
from rdzv_training.plain.extras import Extras
from rdzv_training.state.generators import is_generator
from rdzv_training.state.loaders import has_state

EXTRAS = "_extras"
"""The name of our own part. No name of the script begins with an underscore."""

_NAME = re.compile(r"(?!rank-)[A-Za-z][\w.-]{0,199}", re.ASCII)


class State:
    """The objects that the dict has at one moment, sorted by kind. A script may replace them while it trains."""

    def __init__(self, named: Mapping[str, Any]) -> None:
        self.parts: dict[str, Any] = {}
        """Without torch's wrappers, whose prefixes would get into the files."""
        self.generators: dict[str, Any] = {}
        self.ddp_wrappers: dict[str, Any] = {}

        for name, value in named.items():
            for full_name, part in _flatten(name, value):
                self._add(full_name, part)
        if not self.parts:
            raise ValueError('The dict names nothing to save. Pass one such as {"model": model}.')

        self.models = self._select(torch.nn.Module)
        self.optimizers = self._select(torch.optim.Optimizer)

    def _add(self, name: str, part: Any) -> None:
        _check(name, part)
        if name.lower() in map(str.lower, [*self.parts, *self.generators]):
            raise ValueError(f"Two objects in the dict would be saved as {name}.pt. Rename one of them.")
        if is_generator(part):
            self.generators[name] = part
            return

        while (inner := _unwrap(part)) is not None:
            if isinstance(part, DistributedDataParallel):
                self.ddp_wrappers[name] = part
            part = inner
        self.parts[name] = part

    def _select(self, kind: type) -> dict[str, Any]:
        """Sorted by name, because ``extras`` knows parameters by their order, and a script may reorder its dict."""
        return {name: self.parts[name] for name in sorted(self.parts) if isinstance(self.parts[name], kind)}

    def read(self, *, used_by: Iterable[Any] = ()) -> tuple[dict[str, Any], Extras]:
        """Return the tree of each part, and our own part, whose tree is among them. See there for ``used_by``."""
        trees = {name: parts.read(part) for name, part in self.parts.items()}
        extras = Extras(self.models.values(), self.optimizers.values(), used_by=used_by)
        return trees | {EXTRAS: extras.state_dict()}, extras

    def find_device(self) -> torch.device:
        """Return the device on which the script trains."""
        for model in self.models.values():
            parameter = next(model.parameters(), None)
            if parameter is not None and parameter.device.type not in ("cpu", "meta"):
                return parameter.device
        return torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_initialized() else torch.device("cpu")


def _flatten(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield each object in a list or a dict of objects, as in ``"optimizers": [muon, adam]``, under its own name."""
    if isinstance(value, dict | list | tuple) and not has_state(value):
        children = value if isinstance(value, dict) else dict(enumerate(value))
        if any(has_state(child) or is_generator(child) for child in children.values()):
            for key, child in children.items():
                yield from _flatten(f"{name}.{key}", child)
            return

    if value is not None:
        yield name, value


def _check(name: str, part: Any) -> None:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ValueError(
            f"The key {name!r} becomes the name of a file. Use letters, digits and '_', and begin with a letter, but "
            "not with 'rank-'."
        )
    if isinstance(part, torch.utils.data.DataLoader):
        raise TypeError(f"Leave the loader {name!r} out of the dict. checkpoints.enumerate() saves its position.")
    if not (has_state(part) or is_generator(part) or isinstance(part, dict | list | torch.Tensor)):
        raise TypeError(
            f"{name!r} cannot be restored in place, because it has the type {type(part).__name__}. Keep plain values "
            "in a dict of their own, and give other objects state_dict() and load_state_dict()."
        )


def _unwrap(part: Any) -> Any:
    """Return the model in a wrapper of torch, or None. Only the type tells: an average has a real ``module``."""
    if isinstance(part, DataParallel | DistributedDataParallel):
        return part.module
    if type(part).__name__ == "OptimizedModule":  # from torch.compile(); importing the class would take a second
        return part._orig_mod
    return None
