"""``write KIND`` pickles the ``values`` or the ``callbacks`` of the installed release. ``read KIND`` checks them."""

from __future__ import annotations

import dataclasses
import enum
import inspect
import pickle
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4

from describe import MODULES, exists

import rdzv_core


def public_classes() -> set[type]:
    modules = map(import_module, filter(exists, (*MODULES, "rdzv_core.api", "rdzv_core.command.doctor")))
    things = (getattr(module, name) for module in modules for name in getattr(module, "__all__", ()))
    return {thing for thing in things if inspect.isclass(thing) and thing.__module__.startswith("rdzv_")}


def fields_of(kind: type) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(getattr(kind, "_fields", getattr(kind, "__struct_fields__", ())))


def values() -> Iterator[Any]:
    """Each field holds its own name, so a field that has moved shows."""
    yield rdzv_core.RendezvousParameters("redis", "host:1", "job", 1, 2, join_timeout=5)
    yield rdzv_core.RendezvousTimeout()
    for kind in public_classes():
        if dataclasses.is_dataclass(kind):
            value = object.__new__(kind)
            for name in fields_of(kind):
                object.__setattr__(value, name, name)
            yield value
        elif fields_of(kind):
            yield kind(**{name: name for name in fields_of(kind)})
        elif issubclass(kind, enum.Enum):
            yield from kind
        elif issubclass(kind, rdzv_core.RendezvousError):
            yield kind("message")


def callbacks() -> Iterator[Any]:
    yield import_module("rdzv_core.worker.lightning").RendezvousCallback("notice.ckpt")
    yield import_module("rdzv_core.worker.huggingface").RendezvousCallback()


def missing(old: Any, new: Any, path: str) -> Iterator[str]:
    """The attributes of a new object that an unpickled one lacks, at any depth."""
    if type(new).__module__.startswith("rdzv_") and not isinstance(new, enum.Enum):
        for name in {*fields_of(type(new)), *getattr(new, "__dict__", ())}:
            if hasattr(old, name):
                yield from missing(getattr(old, name), getattr(new, name), f"{path}.{name}")
            else:
                yield f"{path} lacks {name}"


def named_fields(value: Any) -> set[str]:
    return {name for name in fields_of(type(value)) if getattr(value, name, None) == name}


def train_with_patches(callback: Any) -> None:
    """Test a preemption as a user does: without a launcher."""
    import lightning
    import torch
    import transformers

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(()))

        def forward(self, labels):
            return {"loss": self.weight * 1}

        training_step = forward

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    data, patches = [{"labels": 0.0}] * 32, dict.fromkeys(("notice", "progress", "saved"), mock.DEFAULT)
    with mock.patch.multiple("rdzv_core.worker", **patches) as mocks, redirect_stdout(sys.stderr):
        if isinstance(callback, lightning.Callback):
            lightning.Trainer(accelerator="cpu", max_steps=3, callbacks=[callback], logger=False).fit(Model(), range(9))
        else:
            arguments = transformers.TrainingArguments("out", max_steps=3, use_cpu=True, report_to=[])
            transformers.Trainer(Model(), arguments, train_dataset=data, callbacks=[callback]).train()
    assert all(function.called for function in mocks.values()), callback


if __name__ == "__main__":
    action, kind = sys.argv[1:]
    made = list({"values": values, "callbacks": callbacks}[kind]())
    if action == "write":
        Path(f"{uuid4()}.pickle").write_bytes(pickle.dumps([(value, named_fields(value)) for value in made]))
        print(*(type(value).__name__ for value in made))
    else:
        today = {type(value): value for value in made}
        for value, names in (pair for file in Path().glob("*.pickle") for pair in pickle.loads(file.read_bytes())):
            title = type(value).__name__
            faults = [f"{title} has lost {name}" for name in names if getattr(value, name, None) != name]
            for fault in (*faults, *missing(value, today.get(type(value)), title)):
                print(fault)
            if kind == "callbacks":
                train_with_patches(value)
