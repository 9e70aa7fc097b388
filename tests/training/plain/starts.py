"""Starts a script in this process, and disturbs it. A script is a function that creates all its objects anew."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from unittest.mock import patch

import torch
from torch.utils.data import DataLoader

from rdzv_core import worker
from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_training.plain import writing

SAMPLES = torch.arange(24.0).reshape(12, 2) / 24


class Killed(BaseException):
    """Stands for the end of the process."""


class Builtins:
    """Makes a script the one without our lines."""

    epochs = steps = range
    enumerate = enumerate

    def finish(self):
        pass


class Start:
    """One start of a script, which gets this object. The script calls :meth:`train`, or :meth:`reach`, in each step.

    Args:
        folder: None runs the script without our lines.
        kill_in: The step, from 1, at whose end the script dies before that step is counted.
        notice_in: The step in which a notice comes. The script dies when it has saved.
        options: For ``Checkpoints``.
    """

    def __init__(self, folder, *, kill_in=None, notice_in=None, **options):
        self._folder = folder
        self._kill_in, self._notice_in = kill_in, notice_in
        self._options = {"every": 1, **options}
        self._notice = None
        self.checkpoints = None
        self.first_step = 0
        self.trained_steps = []
        self.result = None
        """What the script has returned."""

    def name(self, **objects):
        """Return the script's ``Checkpoints``."""
        return self.name_dict(objects)

    def name_dict(self, objects):
        if self._folder is None:
            return Builtins()
        self.checkpoints = Checkpoints(self._folder, objects, **self._options)
        self.first_step = self.checkpoints.step
        return self.checkpoints

    def train(self, model, optimizer, batch=SAMPLES):
        """Make a whole step, and return its training loss."""
        optimizer.zero_grad()
        loss = backward(model, batch)
        optimizer.step()
        self.reach()
        return loss

    def reach(self):
        if self.checkpoints is None:
            return

        step = self.checkpoints.step + 1
        self.trained_steps.append(step)
        if step == self._notice_in:
            self._notice = "a preemption"
        if step == self._kill_in:
            raise Killed

    def run(self, script):
        """Run the script. A save that has begun ends before the kill takes effect."""
        with (
            _one_thread(),
            patch.object(worker, "notice", lambda: self._notice),
            patch.object(worker, "saved", side_effect=Killed),
            patch.object(writing, "_VERDICT_SECONDS", 60),  # a busy machine must not decide whether a save counts
        ):
            torch.manual_seed(0)
            try:
                with suppress(Killed):
                    self.result = script(self)
            finally:
                self._end_process()
        return self

    def _end_process(self):
        if self.checkpoints is not None:
            saver = self.checkpoints._saver
            saver._background.wait()
            if saver._release_folder:
                saver._release_folder()


@contextmanager
def _one_thread():
    """On a busy machine, torch's threads would spin for ten times as long as these tiny steps take."""
    count = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(count)


def run(script, folder, **settings):
    return Start(folder, **settings).run(script)


def expect_exact_resume(script, folder, *, after, kill_in=None, notice_in=None, **options):
    """Disturb the script once. It must resume after that step, and return the same as without our lines."""
    expected = run(script, None).result
    disturbed = run(script, folder, kill_in=kill_in, notice_in=notice_in, **options)
    resumed = run(script, folder, **options)

    assert disturbed.result is None
    assert resumed.first_step == after
    expect_same(resumed.result, expected)
    return resumed


def expect_same(actual, expected):
    assert expected is not None
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def make_model():
    """It draws random numbers in each step, and has buffers."""
    nn = torch.nn
    return nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Dropout(0.25), nn.Linear(4, 1))


def make_learner():
    model = make_model()
    return model, torch.optim.Adam(model.parameters(), lr=0.01)


def make_loader(**options):
    """It has four batches."""
    return DataLoader(SAMPLES, batch_size=3, shuffle=True, **options)


def backward(model, batch=SAMPLES):
    loss = (model(batch) - 1).square().mean()
    loss.backward()
    return loss.detach()


def train_steps(start, count=5):
    model, optimizer = make_learner()
    for _ in start.name(model=model, optimizer=optimizer).steps(count):
        start.train(model, optimizer)
    return model.state_dict()


def train_epochs(start, count=3):
    model, optimizer = make_learner()
    loader = make_loader()
    checkpoints = start.name(model=model, optimizer=optimizer)
    for _ in checkpoints.epochs(count):
        for _, batch in checkpoints.enumerate(loader):
            start.train(model, optimizer, batch)
    return model.state_dict()


def list_saved_steps(folder):
    """Return the step of each complete checkpoint of one rank."""
    return sorted(int(mark.parts[-3].split("-")[1]) for mark in folder.glob("step-*/ranks-done/0-of-1"))
