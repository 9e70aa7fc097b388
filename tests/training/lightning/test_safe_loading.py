"""A checkpoint loads with the classes of the script's own hyperparameters, and with no others."""

from __future__ import annotations

import io
import json
import os
import pickle
import re
import subprocess
import sys
from argparse import Namespace
from collections import defaultdict, deque
from contextlib import contextmanager
from datetime import timedelta
from fractions import Fraction
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from torch.serialization import get_safe_globals, safe_globals

from rdzv_training.lightning.files.own_pickles import allow_hyperparameters
from rdzv_training.state.safe_loading import allow_classes_in, save_loadably
from rdzv_training.trainers.loading import Loading
from rdzv_training.trainers.training import Training
from tests.jobs.launcher import TRAINERS, python_path


class Outer:
    class Inner:
        pass

    def schedule(self):
        return 1


class Attribute:
    """Is pickled as a call of ``getattr``."""

    def __init__(self, owner, name):
        self.arguments = (owner, name)

    def __reduce__(self):
        return getattr, self.arguments


def load_saved(value):
    file = io.BytesIO()
    save_loadably(value, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


@pytest.mark.parametrize(
    "value",
    [
        Path("data"),
        Namespace(waits=[timedelta(1)]),
        frozenset({1}),
        range(3),
        Outer.Inner,
        np.float32(0.5),
        np.tanh,
        torch.relu,
        torch.channels_last,
        torch.nn.functional.gelu,
        defaultdict(list, sizes=[1]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_loads_only_within_the_context(value):
    with allow_classes_in([{"value": value}]):
        loaded = load_saved(value)

    assert (type(loaded), loaded) == (type(value), value)
    with pytest.raises(pickle.UnpicklingError):
        load_saved(value)


def test_a_defaultdict_keeps_its_default_and_its_identity():
    counts = defaultdict(int, seen=1)
    with allow_classes_in([counts]):
        first, second = load_saved([counts, counts])

    assert first is second
    assert (first["seen"], first["unseen"]) == (1, 0)


@pytest.mark.parametrize("foreign", [Fraction(1, 3), print, type], ids=repr)
def test_another_class_is_refused_and_nothing_stays_allowed(foreign):
    before = set(get_safe_globals())

    with pytest.raises(pickle.UnpicklingError), allow_classes_in([Path("data"), Namespace, load_saved]):
        load_saved([Path("data"), foreign])

    assert set(get_safe_globals()) == before


def test_a_bound_method_loads():
    with allow_classes_in([Outer().schedule]):
        assert load_saved(Outer().schedule)() == 1


@pytest.mark.parametrize("method", ["Q: {}".format, {"a": 1}.get, re.compile("a").findall], ids=lambda m: m.__name__)
def test_a_method_of_a_built_in_object_loads(method):
    with allow_classes_in([method]):
        assert load_saved(method)("a") == method("a")


@pytest.mark.parametrize(
    "foreign", [torch.sigmoid, "text".upper, Attribute(Outer, "schedule"), Attribute(Outer, "__dict__")]
)
def test_a_file_fetches_no_attribute_that_the_values_do_not_use(foreign):
    values = [torch.tanh, Outer.Inner, "{}".format]

    with pytest.raises(pickle.UnpicklingError, match="the attribute"), allow_classes_in(values):
        load_saved(foreign)


def test_a_loaded_getattr_allows_nothing_in_the_next_load():
    with allow_classes_in([torch.tanh]):
        loaded = load_saved(getattr)
    before = set(get_safe_globals())

    with allow_classes_in([loaded]):
        assert set(get_safe_globals()) == before


@pytest.mark.parametrize("entry", [getattr, (getattr, "builtins.getattr")], ids=["alone", "with-its-name"])
def test_a_getattr_that_the_script_has_allowed_is_not_restricted(entry):
    with safe_globals([entry]), allow_classes_in([torch.tanh]):
        named = [each[0] for each in get_safe_globals() if isinstance(each, tuple) and each[1] == "builtins.getattr"]

        assert named == [getattr]
        assert load_saved(torch.sigmoid) == torch.sigmoid


@pytest.mark.parametrize("entry", [Namespace, (Namespace, "argparse.Namespace")])
def test_what_the_script_has_allowed_stays_allowed(entry):
    with safe_globals([entry]):
        with allow_classes_in([Namespace()]):
            pass

        assert load_saved(Namespace(rate=1)) == Namespace(rate=1)


def test_a_value_that_cannot_be_pickled_does_not_hide_the_others():
    with allow_classes_in([lambda: None, Path("data")]):
        assert load_saved(Path("data")) == Path("data")


@pytest.fixture
def training() -> Training:
    """The part of ``RendezvousCallback`` that knows no trainer, after a step."""
    with mock.patch("rdzv_training.trainers.training.expect_steps"):
        training = Training(pause=7, notice_every=1)
    training._loading.begin()
    training._loading.end(1, int)
    return training


@contextmanager
def as_in_0_1_27():
    """That release has pickled all of a ``Training``, and its classes were in the launcher."""
    with (
        mock.patch.object(Training, "__getstate__", lambda self: self.__dict__),
        mock.patch.object(Training, "__module__", "rdzv_launcher.worker.training"),
        mock.patch.object(Loading, "__module__", "rdzv_launcher.worker.loading"),
    ):
        yield


def test_our_callback_is_saved_without_a_deque(training):
    with allow_hyperparameters([training, deque()]):
        assert load_saved(training)._pause == 7


def test_our_callback_loads_from_a_checkpoint_of_0_1_27(training):
    with allow_hyperparameters([training]), as_in_0_1_27():
        loaded = load_saved(training)

    assert loaded._pause == 7
    loaded._loading.end(1, int)


@pytest.mark.parametrize("position", [0, 1], ids=["before", "after"])
def test_a_deque_beside_our_callback_of_0_1_27_does_not_become_a_list(training, position):
    values = [training]
    values.insert(position, deque([1], maxlen=16))

    with allow_hyperparameters([training]), as_in_0_1_27(), pytest.raises(pickle.UnpicklingError, match="no object of"):
        load_saved(values)


def test_an_empty_deque_of_the_script_still_loads_beside_our_callback(training):
    with allow_hyperparameters([training, deque()]):
        assert load_saved([training, deque()])[1] == deque()


class Saver:
    def _save_topk_checkpoint(self):
        pass


class Trained:
    def training_step(self):
        pass

    def forward(self):
        pass


@pytest.mark.parametrize(("kind", "name"), [(Saver, "_save_topk_checkpoint"), (Trained, "forward")])
def test_a_method_that_only_the_training_has_set_on_an_object_loads(kind, name):
    saved = kind()
    setattr(saved, name, getattr(saved, name))

    with allow_hyperparameters([kind()]):
        assert name in vars(load_saved(saved))


def test_a_module_among_the_values_does_not_allow_its_other_methods():
    with pytest.raises(pickle.UnpicklingError, match="the attribute"), allow_hyperparameters([Trained()]):
        load_saved(Trained().training_step)


@pytest.mark.before_release
@pytest.mark.needs_trainers
@pytest.mark.needs_programs
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_lightning_resumes_and_tests_the_best_model_with_objects_among_the_hyperparameters(tmp_path):
    folders = os.pathsep.join([python_path(TRAINERS), str(TRAINERS.with_name("programs"))])
    variables = {**os.environ, "PYTHONPATH": folders, "CUDA_VISIBLE_DEVICES": ""}
    command = [sys.executable, Path(__file__).with_name("own_hyperparameters.py"), "+model.sizes=[1,2]"]

    ended = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert ended.returncode == 0, ended.stderr
    seen = json.loads((tmp_path / "seen.json").read_text())
    assert len(seen["own"]) == 18
    assert seen["own"] == {name: [2, 3] for name in seen["own"]}
    assert seen["foreign"] == ([2, 3] if seen["trusts_all"] else "UnpicklingError")
