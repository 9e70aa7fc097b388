"""Each script that a resume would harm is refused, and the healthy scripts that look most like it are not."""

from __future__ import annotations

import copy
import enum
import itertools
import re
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy
import pytest
import torch
from torch.optim import SGD, Adam
from torch.utils.data.dataloader import _BaseDataLoaderIter

from rdzv_core.worker import TrainingRefused
from rdzv_core.worker.checkpoints import Checkpoints, find_latest
from tests.training.plain.starts import (
    backward,
    expect_exact_resume,
    list_saved_steps,
    make_learner,
    make_loader,
    make_model,
    run,
    train_epochs,
    train_steps,
)

# --- values that a resume could not load


class Phase(enum.Enum):
    WARM = 1
    COLD = 2


def keep_values(start, values, change):
    for step in start.name(values=values).steps(3):
        if step == 0:
            values.update(change)
        start.reach()
    return values


@pytest.mark.parametrize(
    ("fresh", "change", "message"),
    [
        ({"recent": deque()}, {"recent": deque([1])}, "the deque at ['values']['recent']"),
        ({}, {"log": [1, {"file": Path("a")}]}, "the PosixPath at ['values']['log'][1]['file']"),
        ({}, {"by phase": {Phase.WARM: 1}}, "the Phase at ['values']['by phase'][<Phase.WARM: 1>]"),
        ({}, {"rate": lambda: 1}, "the function at ['values']['rate']"),
        ({}, {"objects": numpy.array([Path("a")])}, "the ndarray at ['values']['objects']"),
    ],
)
def test_an_unloadable_value_is_refused_at_the_first_save_with_its_place(tmp_path, fresh, change, message):
    with pytest.raises(TrainingRefused, match=re.escape(f"A resume could not load {message}.")):
        run(partial(keep_values, values=dict(fresh), change=change), tmp_path)
    assert list_saved_steps(tmp_path) == []


@pytest.mark.parametrize(
    ("fresh", "change"),
    [
        ({}, {"best": numpy.float32(0.5), "history": [numpy.float64(1), numpy.int64(2), numpy.bool(True)]}),
        ({}, {"seen": {1, 2}, "counts": Counter("aab"), "bytes": b"a", "type": torch.float16, "pair": (1, None)}),
        ({}, {(1, 2): "a tuple as a key", numpy.int64(3): "a number of NumPy as a key"}),
        ({"file": Path("a")}, {"file": Path("b")}),
        ({"phase": Phase.WARM}, {"phase": Phase.COLD, "by phase": {Phase.COLD: 1}}),
        ({"lists": defaultdict(list)}, {"lists": defaultdict(list, a=[1])}),
    ],
)
def test_a_usual_value_resumes_and_so_does_a_class_that_the_fresh_state_has(tmp_path, fresh, change):
    run(partial(keep_values, values=dict(fresh), change=change), tmp_path, notice_in=1)
    resumed = run(partial(keep_values, values=dict(fresh), change={}), tmp_path)
    assert resumed.result == change


@pytest.mark.parametrize(("at_first", "later"), [(None, make_model), ({}, list), ({}, lambda: None)])
def test_an_entry_that_changes_its_kind_in_the_loop_is_refused(tmp_path, at_first, later):
    def script(start):
        objects = {"model": make_model(), "average": at_first}
        for _ in start.name_dict(objects).steps(2):
            objects["average"] = later()

    with pytest.raises(TrainingRefused, match="could not load 'average', because the dict had another kind"):
        run(script, tmp_path)


def keep_best_weights(start, *, take_first):
    model, optimizer = make_learner()
    best = {"weights": take_first(model.state_dict())}
    for step in start.name(model=model, optimizer=optimizer, best=best, bias=model[0].bias).steps(5):
        start.train(model, optimizer)
        if step == 1:
            best["weights"] = copy.deepcopy(model.state_dict())
    return model.state_dict(), best


def test_a_value_that_shares_a_models_memory_only_at_first_is_refused(tmp_path):
    """A resume would load the best weights into the model."""
    with pytest.raises(TrainingRefused, match=re.escape("load the tensor at ['best']['weights']['0.weight']")):
        run(partial(keep_best_weights, take_first=dict), tmp_path)
    assert list_saved_steps(tmp_path) == [1]


def test_a_copy_of_the_best_weights_and_a_second_name_of_a_parameter_resume(tmp_path):
    expect_exact_resume(partial(keep_best_weights, take_first=copy.deepcopy), tmp_path, every=3, kill_in=4, after=3)


# --- optimizers that the dict does not name


@pytest.mark.parametrize("make_optimizer", [Adam, partial(SGD, momentum=0.9)], ids=["Adam", "SGD"])
@pytest.mark.parametrize("names_another", [False, True])
def test_an_omitted_optimizer_is_refused_at_its_first_step(tmp_path, make_optimizer, names_another):
    steps = []

    def script(start):
        model = make_model()
        omitted, other = make_optimizer(model[0].parameters()), Adam(model[3].parameters())
        for step in start.name(model=model, other=other if names_another else None).steps(3):
            steps.append(step)
            start.train(model, omitted)

    with pytest.raises(TrainingRefused, match=r"trains with (Adam|SGD), which is not in the dict"):
        run(script, tmp_path)
    assert (steps, list_saved_steps(tmp_path)) == ([0], [])


@pytest.mark.parametrize("within_pass", [False, True])
def test_a_second_optimizer_of_the_same_weights_is_refused_when_it_returns(tmp_path, within_pass):
    updates = []

    def script(start):
        model, optimizer = make_learner()
        omitted = SGD(model.parameters(), momentum=0.9)
        omitted.register_step_post_hook(lambda *_: updates.append(1))
        checkpoints = start.name(model=model, optimizer=optimizer)
        for _ in checkpoints.epochs(3):
            for _, batch in checkpoints.enumerate(make_loader()):
                start.train(model, optimizer, batch)
                if within_pass:
                    omitted.step()
            omitted.step()

    with pytest.raises(TrainingRefused, match="trains with SGD"):
        run(script, tmp_path, every=None)
    assert len(updates) == 2


def tune(model, optimizer, count):
    for _ in range(count):
        optimizer.zero_grad()
        backward(model)
        optimizer.step()
    return optimizer


def tune_and_drop(model, count):
    tune(model, Adam(model.parameters()), count)


SHORT_LIVED = {
    "one step in a function": lambda model, head: tune_and_drop(head, 1),
    "three steps in a function": lambda model, head: tune_and_drop(head, 3),
    "a global, for the trained model": lambda model, head: tune(model, Adam(model.parameters()), 1),
    "a global, for another named model": lambda model, head: tune(head, Adam(head.parameters()), 3),
    "a global, for a copy": lambda model, head: tune(twin := copy.deepcopy(model), Adam(twin.parameters()), 1),
}
"""The script keeps what each of these returns until the next call, as it would a global variable."""


@pytest.mark.parametrize("within_pass", [False, True], ids=["between passes", "in each step"])
@pytest.mark.parametrize("kind", SHORT_LIVED)
def test_a_script_with_a_short_lived_optimizer_resumes(tmp_path, kind, within_pass):
    def script(start):
        (model, optimizer), head = make_learner(), make_model()
        checkpoints = start.name(model=model, optimizer=optimizer, head=head)
        for _ in checkpoints.epochs(2):
            for _, batch in checkpoints.enumerate(make_loader()):
                if within_pass:
                    _kept = SHORT_LIVED[kind](model, head)
                start.train(model, optimizer, batch)
            _kept = SHORT_LIVED[kind](model, head)
        return model.state_dict(), head.state_dict()

    expect_exact_resume(script, tmp_path, every=5, kill_in=7, after=5)


class Wrapper:
    """As a library wraps an optimizer, without being one."""

    def __init__(self, inner):
        self.inner = inner
        self.step, self.zero_grad = inner.step, inner.zero_grad

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)

    def state_dict(self):
        return self.inner.state_dict()


class CopyingWrapper(Wrapper):
    def state_dict(self):
        return copy.deepcopy(self.inner.state_dict())


class Lookahead(torch.optim.Optimizer):
    """An optimizer around another. The state of each lasts."""

    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.inner = inner

    @torch.no_grad()
    def step(self):
        self.inner.step()
        for weight in self.param_groups[0]["params"]:
            weight.copy_(self.state[weight].setdefault("slow", weight.clone()).lerp_(weight, 0.5))

    def state_dict(self):
        return super().state_dict() | {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.inner.load_state_dict(state["inner"])


class Uninitialized(Wrapper, torch.optim.Optimizer):
    """As in Accelerate: a subclass that never calls the constructor of ``Optimizer``."""

    param_groups = property(lambda self: self.inner.param_groups)


@pytest.mark.parametrize("wrap", [Wrapper, CopyingWrapper, Lookahead, Uninitialized])
def test_an_optimizer_within_a_named_wrapper_resumes(tmp_path, wrap):
    def script(start):
        model, inner = make_learner()
        optimizer = wrap(inner)
        checkpoints = start.name(model=model, optimizer=optimizer)
        for _, batch in checkpoints.enumerate(make_loader()):
            start.train(model, optimizer, batch)
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=2, kill_in=3, after=2)


def test_a_wrapper_that_does_not_save_its_inner_optimizer_is_refused(tmp_path):
    class Forgetful(Lookahead):
        def state_dict(self):
            return super().state_dict() | {"inner": None}

    def script(start):
        model, inner = make_learner()
        optimizer = Forgetful(inner)
        for _ in start.name(model=model, optimizer=optimizer).steps(3):
            start.train(model, optimizer)

    with pytest.raises(TrainingRefused, match="trains with Adam"):
        run(script, tmp_path, every=None)


def test_a_script_that_omits_a_stateless_optimizer_resumes(tmp_path):
    def script(start):
        model = make_model()
        optimizer = SGD(model.parameters(), lr=0.1)
        for _ in start.name(model=model).steps(5):
            start.train(model, optimizer)
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=3, kill_in=4, after=3)


# --- groups that the loop adds


@pytest.mark.parametrize("has_names", [False, True])
@pytest.mark.parametrize("at_top", [True, False], ids=["before the pass", "after the pass"])
@pytest.mark.parametrize("after", [2, 5, 9])
def test_a_script_that_adds_a_group_in_a_later_epoch_resumes(tmp_path, after, at_top, has_names):
    def list_weights(layer):
        return list(layer.named_parameters() if has_names else layer.parameters())

    def script(start):
        def unfreeze():
            optimizer.add_param_group({"params": list_weights(model[0].requires_grad_()), "lr": 0.1})

        model = make_model()
        model[:3].requires_grad_(False)
        optimizer = Adam(list_weights(model[3]))
        checkpoints = start.name(model=model, optimizer=optimizer)
        for epoch in checkpoints.epochs(3):
            if epoch == 1 and at_top:
                unfreeze()
            for _, batch in checkpoints.enumerate(make_loader()):
                start.train(model, optimizer, batch)
            if epoch == 1 and not at_top:
                unfreeze()
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=None, notice_in=after, after=after)


def test_an_added_group_of_an_unnamed_model_is_refused(tmp_path):
    def script(start):
        model, optimizer = make_learner()
        for _ in start.name(model=model, optimizer=optimizer).steps(2):
            optimizer.add_param_group({"params": make_model().parameters()})
            start.train(model, optimizer)

    with pytest.raises(TrainingRefused, match="could not find the parameters that were added to 'optimizer'"):
        run(script, tmp_path)


# --- loaders within steps()


def endlessly(loader):
    while True:
        yield from loader


@pytest.mark.parametrize("make_source", [iter, itertools.cycle, endlessly])
def test_batches_of_one_pass_in_consecutive_steps_are_refused(tmp_path, make_source):
    take_batch = _BaseDataLoaderIter.__next__
    batches = []

    def script(start):
        source = make_source(make_loader())
        for _ in start.name(model=make_model()).steps(3):
            batches.append(next(source))

    with pytest.raises(TrainingRefused, match=r"in consecutive steps .* Loop over checkpoints.enumerate\(loader\)"):
        run(script, tmp_path, every=None)
    assert len(batches) == 1
    assert _BaseDataLoaderIter.__next__ is take_batch


@pytest.mark.parametrize("has_pass", [True, False], ids=["in each step", "in each epoch"])
def test_a_lasting_pass_for_a_log_is_not_refused_within_epochs(tmp_path, has_pass):
    def script(start):
        (model, optimizer), loader = make_learner(), make_loader()
        previews = endlessly(torch.utils.data.DataLoader(range(100), generator=torch.Generator()))
        checkpoints = start.name(model=model, optimizer=optimizer)
        for _ in checkpoints.epochs(3):
            for _, batch in checkpoints.enumerate(loader) if has_pass else [(0, next(iter(loader)))]:
                start.train(model, optimizer, batch)
                next(previews)
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=None, notice_in=2, after=2)


def test_two_zipped_loaders_and_evaluations_are_not_refused(tmp_path):
    def script(start):
        (model, optimizer), first, second = make_learner(), make_loader(), make_loader()
        checkpoints = start.name(model=model, optimizer=optimizer)
        for _ in checkpoints.epochs(3):
            for _, (one, other) in checkpoints.enumerate(zip(first, second, strict=True)):
                start.train(model, optimizer, one + other)
                next(iter(second))
            list(second)
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=None, notice_in=6, after=6)


def test_an_average_of_tied_weights_may_replace_its_tensors(tmp_path):
    def script(start):
        model, optimizer = make_learner()
        model.tied = next(model.parameters())
        average = copy.deepcopy(model.state_dict())
        for _, batch in start.name(model=model, optimizer=optimizer, average=average).enumerate(make_loader()):
            start.train(model, optimizer, batch)
            average |= {
                name: 0.9 * average[name] + 0.1 * weight
                for name, weight in model.named_parameters(remove_duplicate=False)
            }
        return {name: tensor.detach() for name, tensor in average.items()}

    expect_exact_resume(script, tmp_path, every=None, notice_in=2, after=2)


def test_a_new_pass_in_each_step_is_not_refused(tmp_path):
    def script(start):
        loader = make_loader()
        steps = start.name(model=make_model()).steps(4)
        return [len(list(itertools.islice(loader, count))) for _, count in zip(steps, [9, 9, 1, 2], strict=True)]

    assert run(script, tmp_path, every=None).result == [4, 4, 1, 2]


def test_a_lasting_pass_in_another_thread_or_in_distant_steps_is_not_refused(tmp_path):
    def script(start):
        in_thread, distant = iter(make_loader()), iter(make_loader())
        with ThreadPoolExecutor(1) as thread:
            for step in start.name(model=make_model()).steps(4):
                thread.submit(next, in_thread).result()
                if step % 2:
                    next(distant)

    run(script, tmp_path, every=None)
    assert list_saved_steps(tmp_path) == [4]


# --- checkpoints that the script cannot resume from


def train_epochs_without_pass(start):
    model, optimizer = make_learner()
    for _ in start.name(model=model, optimizer=optimizer).epochs(3):
        start.train(model, optimizer)


def name_an_average_too(start):
    start.name(model=make_model(), average=make_model()).steps(3)


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        (train_epochs, train_steps, "is from a loop over epochs, and the script loops over steps"),
        (train_steps, train_epochs, "is from a loop over steps, and the script loops over epochs"),
        (train_epochs, train_epochs_without_pass, "which the script no longer calls in epoch 0"),
        (train_steps, name_an_average_too, "lacks 'average', which the script now has in its dict"),
    ],
)
def test_a_checkpoint_of_another_script_is_refused_and_stays(tmp_path, first, second, message):
    run(first, tmp_path, every=2, kill_in=3)
    with pytest.raises(TrainingRefused, match=message):
        run(second, tmp_path)
    assert list_saved_steps(tmp_path) == [2]


@pytest.mark.parametrize("file_name", ["checkpoint.pt", "rank-0.pt"])
def test_a_checkpoint_of_a_save_function_is_refused(tmp_path, file_name):
    earlier = Checkpoints(tmp_path, lambda folder: torch.save({"step": 1}, folder / file_name))
    earlier.save(1)
    earlier.finish()
    with pytest.raises(TrainingRefused, match="A save function has written"):
        run(train_steps, tmp_path)


def test_a_later_format_is_refused_but_a_new_field_is_ignored(tmp_path):
    run(train_steps, tmp_path, every=2, kill_in=3)
    file = find_latest(tmp_path) / "rank-0.pt"
    record = torch.load(file)

    torch.save(record | {"format": record["format"] + 1}, file)
    with pytest.raises(TrainingRefused, match="A later release of rdzv-core has written"):
        run(train_steps, tmp_path)

    torch.save(record | {"new": 1, "position": record["position"] | {"new": 1}}, file)
    assert run(train_steps, tmp_path).trained_steps == [3, 4, 5]
