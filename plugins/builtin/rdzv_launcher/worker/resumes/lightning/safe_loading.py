"""Lets ``torch.load`` read a script's own objects, such as its hyperparameters, while ``weights_only`` stays on.

Since 2.6, Lightning loads only plain values, so a ``Path`` or an OmegaConf configuration would fail each resume.
"""

from __future__ import annotations

import inspect
import io
import pickle
import pickletools
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import IO, Any

import torch

_GETATTR = "builtins.getattr"


def save_loadably(checkpoint: object, file: IO[bytes]) -> None:
    """Call ``torch.save``, in a way that lets ``weights_only`` load the kinds of dict that hyperparameters contain."""
    pickle_module: Any = SimpleNamespace(__name__=pickle.__name__, Pickler=_Pickler)
    torch.save(checkpoint, file, pickle_module=pickle_module)


@contextmanager
def allow_classes_in(values: Iterable[object]) -> Iterator[None]:
    """Within this context, ``torch.load`` also accepts the classes and functions that rebuild these values.

    The script has built or accepted the values, so a file cannot bring in a class that the script does not use.
    """
    needed = set()
    definitions: set[object] = set()
    for value in values:
        needed |= _find_globals(value, definitions)

    # A pickle fetches a nested class, or a function such as torch.tanh, with getattr. A file could fetch any
    # other function in that way, so it gets a restricted getattr, unless the script has allowed the real one.
    allowed = torch.serialization.get_safe_globals()
    if (getattr, _GETATTR) in needed and getattr not in allowed:
        needed.remove((getattr, _GETATTR))
        needed.add((partial(_get_one_of, definitions), _GETATTR))

    # At its end, torch's context removes all that it was given, even if the script had allowed it before.
    new = needed.difference(allowed)
    with torch.serialization.safe_globals(list(new)):
        yield


def _get_one_of(definitions: set[object], owner: object, name: str) -> object:
    """Act as ``getattr``, but return only one of these classes and functions."""
    attribute = getattr(owner, name)
    if _definition_of(attribute) not in definitions:
        raise pickle.UnpicklingError(f"The file needs the attribute {name!r}, which no object of the script uses.")
    return attribute


def _definition_of(part: object) -> object:
    """Return a class or a function as it is, and the function of a bound method. For any other object, return None."""
    if inspect.ismethod(part):
        return part.__func__
    return part if inspect.isclass(part) or inspect.isroutine(part) else None


def _find_globals(value: object, definitions: set[object]) -> set[Any]:
    """Return the entries for ``safe_globals()`` that ``value`` needs: classes, and pairs of a global and its name.

    It adds the classes and functions in ``value`` to ``definitions``.
    """
    file = io.BytesIO()
    finder = _Finder(file)
    try:
        finder.dump(value)
    except Exception:  # then no checkpoint contains this value
        return set()

    definitions |= finder.definitions
    found: set[Any] = set(finder.classes)
    for opcode, argument, _ in pickletools.genops(file.getvalue()):
        if opcode.name == "GLOBAL":
            module, name = str(argument).split(" ")
            found.add((getattr(sys.modules[module], name), f"{module}.{name}"))
    return found


class _Pickler(pickle.Pickler):
    """Passes the items of two subclasses of dict to their constructors, because ``weights_only`` cannot set them."""

    def reducer_override(self, part: Any) -> Any:
        kind = type(part)
        if kind is defaultdict:  # each configuration from Hydra has one, with the time of the start
            return kind, (part.default_factory, dict(part))
        if kind.__name__ == "AttributeDict" and kind.__module__.startswith("lightning"):  # another object's hparams
            return kind, (dict(part),)
        return NotImplemented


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
        if definition is None:  # the class of a class or of a function would let a file define code
            self.classes.add(type(part))
        elif definition is not getattr:  # a file must not fetch the unrestricted getattr
            self.definitions.add(definition)
        return super().reducer_override(part)
