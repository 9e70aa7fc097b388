"""Each kind of object in the dict resumes, and what cannot is rejected at once."""

from __future__ import annotations

import random
import re
from collections import defaultdict
from functools import partial

import numpy
import pytest
import torch
from torch.optim import lr_scheduler, swa_utils

from rdzv_core.worker.checkpoints import Checkpoints, find_latest
from tests.training.plain.starts import (
    backward,
    expect_exact_resume,
    expect_same,
    make_learner,
    make_loader,
    make_model,
    run,
)


class Total:
    """An object of the script's own."""

    def __init__(self, value):
        self.value = value

    def add(self):
        self.value = self.value + 1
        return float(self.value)

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def count(values):
    values["count"] = values.get("count", 0) + 1
    return values["count"]


def append(values, value):
    values.append(value)
    return len(values)


def add_to_array(values):
    values["array"] += 1
    return values["array"].sum()


# How to create the object, and how to change it. The change returns a number that depends on all earlier changes.
KINDS = {
    "torch.Generator": (torch.Generator, lambda each: torch.rand((), generator=each)),
    "random.Random": (partial(random.Random, 1), lambda each: each.gauss()),
    "numpy.Generator": (partial(numpy.random.default_rng, 1), lambda each: each.random()),
    "numpy.RandomState": (partial(numpy.random.RandomState, 1), lambda each: each.randn()),
    "None, and Python's generator": (partial(random.seed, 1), lambda _: random.random()),
    "None, and NumPy's generator": (partial(numpy.random.seed, 1), lambda _: numpy.random.rand()),
    "tensor": (partial(torch.zeros, 2), lambda each: each.add_(1).sum()),
    "transposed tensor": (lambda: torch.rand(2, 3).T, lambda each: each.mul_(2)[1, 0]),
    "parameter": (lambda: torch.nn.Parameter(torch.ones(())), lambda each: each.data.mul_(2)),
    "dict": (dict, count),
    "defaultdict": (partial(defaultdict, int), count),
    "dict with a tensor": (lambda: {"sum": torch.zeros(())}, lambda each: each["sum"].add_(count(each))),
    "dict with a sparse tensor": (lambda: {"a": torch.eye(2).to_sparse()}, lambda each: each["a"].mul_(2).sum()),
    "dict with an array": (lambda: {"array": numpy.zeros(2)}, add_to_array),
    "list": (list, lambda each: append(each, 1)),
    "list of training losses": (list, lambda each: append(each, torch.ones((), requires_grad=True) * 2)),
    "object": (partial(Total, 0), Total.add),
    "object with a tensor": (lambda: Total(torch.zeros(())), Total.add),
    "tuple of objects": (lambda: (Total(0), None, Total(5)), lambda each: each[0].add() * each[2].add()),
    "dict of objects": (lambda: {"a": Total(0), "b": [Total(5)]}, lambda each: each["a"].add() * each["b"][0].add()),
}


@pytest.mark.filterwarnings("ignore:Validating sparse tensor invariants")
@pytest.mark.parametrize("kind", KINDS)
def test_an_object_that_changes_in_each_step_and_at_the_top_of_each_epoch_resumes(tmp_path, kind):
    make, change = KINDS[kind]

    def script(start):
        part, total = make(), torch.zeros((), dtype=torch.float64)
        checkpoints = start.name(part=part, total=total)
        for _ in checkpoints.epochs(2):
            change(part)
            for _ in checkpoints.enumerate("abc"):
                total.mul_(2).add_(float(change(part)))
                start.reach()
        return total

    expect_exact_resume(script, tmp_path, every=4, kill_in=6, after=4)


@pytest.mark.parametrize("after", [2, 5], ids=["first epoch", "second epoch"])
def test_values_that_become_tensors_within_the_pass_resume(tmp_path, after):
    def script(start):
        sums, losses, total = {"epochs": []}, [], Total(0)
        checkpoints = start.name(sums=sums, losses=losses, total=total)
        for _ in checkpoints.epochs(2):
            sums["loss"] = total.value = 0.0
            losses.clear()
            for _, loss in checkpoints.enumerate(torch.arange(1.0, 4.0)):
                sums["loss"] += loss
                total.value += loss
                losses.append(loss)
                start.reach()
            sums["epochs"].append([float(sums["loss"]), float(total.value), len(losses)])
        return sums

    expect_exact_resume(script, tmp_path, every=None, notice_in=after, after=after)


SCHEDULERS = {
    "MultiStepLR": partial(lr_scheduler.MultiStepLR, milestones=[1, 2]),
    "LambdaLR": partial(lr_scheduler.LambdaLR, lr_lambda=lambda epoch: 0.5**epoch),
    "OneCycleLR": partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=9),
    "SequentialLR": lambda each: lr_scheduler.SequentialLR(
        each, [lr_scheduler.LinearLR(each), lr_scheduler.CosineAnnealingLR(each, 3)], [1]
    ),
    "SWALR": partial(swa_utils.SWALR, swa_lr=0.1),
}


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_script_with_a_scheduler_a_scaler_and_an_average_resumes(tmp_path, kind):
    def script(start):
        model, optimizer = make_learner()
        scheduler, average = SCHEDULERS[kind](optimizer), swa_utils.AveragedModel(model)
        scaler = torch.amp.GradScaler("cpu", growth_interval=3)
        checkpoints = start.name(model=model, optimizer=optimizer, scheduler=scheduler, average=average, scaler=scaler)
        for _ in checkpoints.epochs(3):
            for _, batch in checkpoints.enumerate(make_loader()):
                optimizer.zero_grad()
                scaler.scale(model(batch).square().mean()).backward()
                scaler.step(optimizer)
                scaler.update()
                average.update_parameters(model)
                start.reach()
            scheduler.step()
        return model.state_dict(), average.state_dict(), scaler.get_scale()

    expect_exact_resume(script, tmp_path, every=5, kill_in=7, after=5)


def test_frozen_layers_modes_and_the_gradients_of_a_slower_optimizer_resume(tmp_path):
    def script(start):
        model = make_model()
        fast, slow = torch.optim.Adam(model[0].parameters()), torch.optim.Adam(model[3].parameters())
        for step in start.name(model=model, optimizers=[fast, slow]).steps(6):
            if step == 0:
                model[1].eval()
                model[0].bias.requires_grad_(False)
            start.train(model, fast)
            if step % 3 == 2:
                slow.step()
                slow.zero_grad()
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=4, kill_in=5, after=4)


def test_a_new_optimizer_in_the_dict_for_each_epoch_resumes(tmp_path):
    def script(start):
        model, optimizer = make_learner()
        objects = {"model": model, "optimizer": optimizer}
        checkpoints = start.name_dict(objects)
        for _ in checkpoints.epochs(2):
            objects["optimizer"] = torch.optim.Adam(model.parameters())
            for _, batch in checkpoints.enumerate(make_loader()):
                start.train(model, objects["optimizer"], batch)
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=6, kill_in=7, after=6)


@pytest.mark.parametrize("names", [["model", "optimizer", "frozen"], ["model", "optimizer"]], ids=["moved", "removed"])
def test_a_model_keeps_its_own_flags_if_another_entry_has_changed_its_place(tmp_path, names):
    def script(start, names=("frozen", "model", "optimizer")):
        model, optimizer = make_learner()
        objects = {"frozen": make_model().requires_grad_(False).eval(), "model": model, "optimizer": optimizer}
        for _ in start.name_dict({name: objects[name] for name in names}).steps(4):
            start.train(model, optimizer)
        return model.state_dict()

    run(script, tmp_path, every=2, kill_in=3)
    expect_same(run(partial(script, names=names), tmp_path).result, run(script, None).result)


def test_tensors_and_containers_are_restored_in_place(tmp_path):
    def script(start):
        tensor, array, history = torch.zeros(()), numpy.zeros(1), []
        for step in start.name(values={"nested": {"tensor": tensor, "array": array, "history": history}}).steps(3):
            tensor += 1
            array += 1
            history.append(step)
            start.reach()
        return tensor, array, history

    expect_exact_resume(script, tmp_path, notice_in=2, after=2)


def test_a_tensor_of_another_shape_fails_the_load(tmp_path):
    run(lambda start: list(start.name(sums=torch.zeros(2)).steps(1)), tmp_path)
    with pytest.raises(ValueError, match=r"has a tensor of the shape \[2\] .* script has a tensor of the shape \[3\]"):
        run(lambda start: start.name(sums=torch.zeros(3)).steps(2), tmp_path)


@pytest.mark.parametrize(
    "wrap",
    [lambda model: model, torch.nn.DataParallel, partial(torch.compile, backend="eager")],
    ids=["bare", "DataParallel", "compile"],
)
def test_each_file_loads_with_weights_only_and_the_model_has_no_prefix(tmp_path, wrap):
    model, optimizer = make_learner()
    objects = {"model": wrap(model), "optimizers": [optimizer], "values": {"best": 1.0}, "noise": torch.Generator()}
    checkpoints = Checkpoints(tmp_path, objects, every=2)
    for _, batch in checkpoints.enumerate(make_loader()):
        backward(model, batch)
        optimizer.step()

    within_pass, last = sorted(tmp_path.glob("step-*"))
    for folder in (within_pass, last):
        files = {file.name: torch.load(file, weights_only=True) for file in folder.glob("*.pt")}
        assert files.keys() == {"model.pt", "optimizers.0.pt", "values.pt", "_extras.pt", "rank-0.pt"}
        assert not any(torch.serialization.get_unsafe_globals_in_checkpoint(folder / name) for name in files)
    assert last == find_latest(tmp_path)
    expect_same(files["model.pt"], model.state_dict())
    assert files["model.pt"]._metadata == model.state_dict()._metadata


@pytest.mark.parametrize(
    ("objects", "error", "message"),
    [
        ({}, ValueError, "The dict names nothing to save"),
        ({"average": None}, ValueError, "The dict names nothing to save"),
        ({"a/b": {}}, ValueError, "The key 'a/b' becomes the name of a file"),
        ({"_extras": {}}, ValueError, "The key '_extras' becomes the name of a file"),
        ({"rank-0": {}}, ValueError, "The key 'rank-0' becomes the name of a file"),
        ({1: {}}, ValueError, "The key 1 becomes the name of a file"),
        ({"model": {}, "Model": {}}, ValueError, "Two objects in the dict would be saved as Model.pt"),
        ({"a": [Total(0)], "a.0": {}}, ValueError, "Two objects in the dict would be saved as a.0.pt"),
        ({"data": make_loader()}, TypeError, "Leave the loader 'data' out of the dict"),
        ({"best": 0.5}, TypeError, "'best' cannot be restored in place, because it has the type float"),
        ({"both": [Total(0), 1]}, TypeError, "'both.1' cannot be restored in place, because it has the type int"),
        (torch.nn.Identity(), TypeError, 'must be a dict of objects such as {"model": model}, or a function'),
        ([{}], TypeError, "or a function that takes a folder, not a list"),
    ],
)
def test_a_wrong_dict_is_rejected_before_the_folder_is_touched(tmp_path, objects, error, message):
    with pytest.raises(error, match=re.escape(message)):
        Checkpoints(tmp_path / "new", objects)
    assert not (tmp_path / "new").exists()
