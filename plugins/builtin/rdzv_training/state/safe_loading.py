"""Lets ``torch.load`` read a script's own objects, such as its hyperparameters, while ``weights_only`` stays on.

By default, torch loads only plain values, so a ``Path`` or an OmegaConf configuration would fail each resume.
"""

from __future__ import annotations

import inspect
import io
import pickle
import pickletools
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import IO, Any

import torch

_GETATTR = "builtins.getattr"


def save_loadably(checkpoint: object, file: IO[bytes], *, in_background: bool = False) -> None:
    """Call ``torch.save``, in a way that lets ``weights_only`` load the kinds of dict that hyperparameters contain."""
    torch.save(checkpoint, file, pickle_module=make_pickle_module(in_background=in_background))


def make_pickle_module(*, in_background: bool = False) -> Any:
    """Return the ``pickle_module`` with which :func:`save_loadably` saves."""
    return SimpleNamespace(__name__=pickle.__name__, Pickler=_YieldingPickler if in_background else _Pickler)


def allow_classes_in(values: Iterable[object]) -> AbstractContextManager[None]:
    """Within this context, ``torch.load`` also accepts the classes and functions that rebuild these values.

    The script has built or accepted the values, so a file cannot bring in a class that the script does not use.
    """
    return Used.by(values).allowed()


@dataclass(slots=True)
class Used:
    """What the pickles of some values refer to."""

    classes: set[Any] = field(default_factory=set)
    """The classes of the objects."""
    definitions: set[object] = field(default_factory=set)
    """The classes and functions that are values themselves."""
    globals: set[Any] = field(default_factory=set)
    """What the pickles import, as pairs of the object and its full name."""

    @classmethod
    def by(cls, values: Iterable[object]) -> Used:
        """Return what the pickles of these values refer to."""
        used = cls()
        for value in values:
            used.add(value)
        return used

    @contextmanager
    def allowed(self) -> Iterator[None]:
        """Within this context, ``torch.load`` accepts all of it."""
        needed = self.classes | self.globals

        # A pickle fetches a nested class, or a function such as torch.tanh, with getattr. A file could fetch any
        # other function in that way, so it gets a restricted getattr, unless the script has allowed the real one.
        allowed = torch.serialization.get_safe_globals()
        real_getattr = (getattr, _GETATTR)
        is_getattr_allowed = getattr in allowed or real_getattr in allowed
        if real_getattr in needed and not is_getattr_allowed:
            needed.remove(real_getattr)
            needed.add((_restrict_getattr(self), _GETATTR))

        # At its end, torch's context removes all that it was given, even if the script had allowed it before.
        new = needed.difference(allowed)
        with torch.serialization.safe_globals(list(new)):
            yield

    def add_method(self, method: object) -> None:
        """Record a method that a pickle may fetch from an object."""
        self.definitions.add(method)
        self.globals.add((getattr, _GETATTR))

    def add(self, value: object) -> None:
        """Record what the pickle of ``value`` refers to. A value that cannot be pickled adds nothing."""
        file = io.BytesIO()
        finder = _Finder(file)
        try:
            finder.dump(value)
        except Exception:  # then no checkpoint contains this value
            return

        self.classes |= finder.classes
        self.definitions |= finder.definitions
        for opcode, argument, _ in pickletools.genops(file.getvalue()):
            if opcode.name == "GLOBAL":
                module, name = str(argument).split(" ")
                self.globals.add((getattr(sys.modules[module], name), f"{module}.{name}"))


def _restrict_getattr(used: Used) -> Callable[[object, str], object]:
    """Return a ``getattr`` that finds only the used classes and functions, and instances of the objects' classes.

    It is a closure, because a file can load it as a value. A ``partial`` would let that file replace ``used``.
    """

    def get_attribute(owner: object, name: str) -> object:
        attribute = getattr(owner, name)
        has_used_class = type(attribute) in used.classes  # a constant such as torch.channels_last
        if not has_used_class and _definition_of(attribute) not in used.definitions:
            raise pickle.UnpicklingError(f"The file needs the attribute {name!r}, which no object of the script uses.")
        return attribute

    return get_attribute


def _definition_of(part: object) -> object:
    """Return a class or a function as it is, and the function of a bound method. For any other object, return None."""
    if inspect.ismethod(part):
        return part.__func__
    if inspect.isbuiltin(part):  # a method such as "{}".format has no __func__
        return getattr(type(part.__self__), part.__name__, part)
    return part if inspect.isclass(part) or inspect.isroutine(part) else None


class _Pickler(pickle.Pickler):
    """Passes the items of two subclasses of dict to their constructors, because ``weights_only`` cannot set them."""

    def reducer_override(self, part: Any) -> Any:
        kind = type(part)
        if kind is defaultdict:  # each configuration from Hydra has one, with the time of the start
            return kind, (part.default_factory, dict(part))
        if kind.__name__ == "AttributeDict" and kind.__module__.startswith("lightning"):  # another object's hparams
            return kind, (dict(part),)
        return NotImplemented


class _YieldingPickler(_Pickler):
    """Gives up the GIL at each tensor. Otherwise the training would wait 5 ms for it after each call of torch."""

    def reducer_override(self, part: Any) -> Any:
        if isinstance(part, torch.Tensor):
            time.sleep(0)
        return super().reducer_override(part)


class _Finder(_Pickler):
    """Pickles as :func:`save_loadably` does, but leaves out the data of tensors."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=2, fix_imports=False)  # torch looks a global up by its name in Python 3
        self.classes: set[type] = set()
        """The classes of the objects. torch checks them even if the pickle names another, as for NumPy's dtypes."""
        self.definitions: set[object] = set()
        """The classes and functions that the pickle names."""

    def persistent_id(self, part: object) -> str | None:
        return "storage" if torch.is_storage(part) else None

    def reducer_override(self, part: object) -> Any:
        definition = _definition_of(part)
        if definition is None:  # never add type or the class of functions: a file could define code with them
            self.classes.add(type(part))
        elif definition is not getattr:  # a file must not fetch the unrestricted getattr
            self.definitions.add(definition)
        return super().reducer_override(part)
