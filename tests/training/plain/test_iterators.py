"""What ``epochs()``, ``steps()`` and ``enumerate()`` yield, when they save, and which calls they reject."""

from __future__ import annotations

import io
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from torch.optim.optimizer import _global_optimizer_post_hooks
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torch.utils.data._utils import signal_handling

from rdzv_core import worker
from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_launcher import worker as launchers_part
from rdzv_launcher.worker.board import STEP, WORK
from rdzv_training.checkpoints import saver
from rdzv_training.plain import work
from tests.jobs.launcher import TRAINERS
from tests.training.plain.starts import (
    SAMPLES,
    backward,
    expect_exact_resume,
    expect_same,
    list_saved_steps,
    make_learner,
    make_loader,
    run,
    train_epochs,
    train_steps,
)


@pytest.fixture
def libraries(monkeypatch):
    """tqdm and torchdata."""
    monkeypatch.syspath_prepend(TRAINERS)


def collect(start, items):
    seen = []
    for item in items:
        seen.append(item)
        start.reach()
    return seen, len(items)


@pytest.mark.parametrize("method", ["epochs", "steps"])
@pytest.mark.parametrize(
    ("first", "second", "rest"),
    [
        ((4,), (4,), [2, 3]),
        ((1, 5), (1, 5), [3, 4]),
        ((0, 40, 10), (0, 40, 10), [20, 30]),
        ((4, 0, -1), (4, 0, -1), [2, 1]),
        ((4,), (6,), [2, 3, 4, 5]),
        ((4,), (1,), []),
    ],
)
def test_a_resume_yields_the_rest_of_the_range_and_has_its_whole_length(tmp_path, method, first, second, rest):
    def script(start, bounds):
        return collect(start, getattr(start.name(values={}), method)(*bounds))

    run(partial(script, bounds=first), tmp_path, notice_in=2, every=None)
    assert run(partial(script, bounds=second), tmp_path, every=None).result == (rest, len(range(*second)))


@pytest.mark.parametrize("script", [train_steps, train_epochs])
def test_a_finished_training_saves_nothing_again_and_can_be_prolonged(tmp_path, script):
    expected = run(partial(script, count=2), tmp_path, every=None).result
    folders = list(tmp_path.glob("step-*"))

    again = run(partial(script, count=2), tmp_path)
    assert (again.trained_steps, list(tmp_path.glob("step-*"))) == ([], folders)
    expect_same(again.result, expected)

    expect_same(run(partial(script, count=3), tmp_path, every=None).result, run(partial(script, count=3), None).result)


@pytest.mark.parametrize(("calls_finish", "repeated"), [(True, []), (False, [3])])
def test_after_an_early_stop_only_finish_ends_the_training(tmp_path, calls_finish, repeated):
    def script(start):
        model, optimizer = make_learner()
        checkpoints = start.name(model=model, optimizer=optimizer)
        for step in checkpoints.steps(9):
            start.train(model, optimizer)
            if step == 2:
                break
        if calls_finish:
            checkpoints.finish()
        return model.state_dict()

    hooks = dict(_global_optimizer_post_hooks)
    first, second = run(script, tmp_path), run(script, tmp_path)

    assert second.trained_steps == repeated
    expect_same(second.result, first.result)
    assert _global_optimizer_post_hooks == hooks


# --- the batches


def test_enumerate_without_epochs_is_one_epoch(tmp_path):
    def script(start):
        return collect(start, start.name(values={}).enumerate("abcd", 1))

    run(script, tmp_path, notice_in=2)
    assert run(script, tmp_path).result == ([(3, "c"), (4, "d")], 4)
    assert list_saved_steps(tmp_path)[-1] == 4
    assert run(script, tmp_path).result == ([], 4)


def test_enumerate_of_a_stream_has_no_length(tmp_path):
    batches = Checkpoints(tmp_path, {"values": {}}).enumerate(iter("ab"))
    with pytest.raises(TypeError, match="has no len"):
        len(batches)
    assert list(batches) == [(0, "a"), (1, "b")]


class Watched(Dataset):
    def __init__(self):
        self.loaded = []

    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        self.loaded.append(index)
        return SAMPLES[index]


@pytest.mark.parametrize("batch_size", [2, None])
def test_a_resume_loads_no_sample_that_it_skips(tmp_path, batch_size):
    def script(start):
        dataset = Watched()
        checkpoints = start.name(values={})
        for _ in checkpoints.epochs(2):
            for _ in checkpoints.enumerate(DataLoader(dataset, batch_size, shuffle=True)):
                start.reach()
        return dataset.loaded

    run(script, tmp_path, every=None, notice_in=4)
    assert run(script, tmp_path, every=None).result == run(script, None).result[4 * (batch_size or 1) :]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES[torch.randperm(len(SAMPLES))])


class StatefulStream(Watched, IterableDataset):
    place = 0

    def __iter__(self):
        while self.place < len(self):
            self.place += 1
            yield self[self.place - 1]
        self.place = 0

    def state_dict(self):
        return {"place": self.place}

    def load_state_dict(self, state):
        self.place = state["place"]


def make_stateful_loader(dataset, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(dataset, batch_size=3, **options)


def make_torchdatas_sampler():
    from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

    return StatefulDistributedSampler(SAMPLES, 1, 0)


WITH_TORCHDATA = [
    pytest.mark.slow,
    pytest.mark.needs_trainers,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),
]


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: SAMPLES.split(3), id="tuple"),
        pytest.param(lambda: make_loader(generator=torch.Generator()), id="own generator"),
        pytest.param(lambda: DataLoader(Stream(), batch_size=3), id="stream"),
        pytest.param(lambda: make_stateful_loader(SAMPLES, shuffle=True), id="torchdata", marks=WITH_TORCHDATA),
        pytest.param(lambda: make_stateful_loader(StatefulStream()), id="torchdata's stream", marks=WITH_TORCHDATA),
        pytest.param(
            lambda: make_stateful_loader(SAMPLES, sampler=make_torchdatas_sampler()),
            id="torchdata's sampler",
            marks=WITH_TORCHDATA,
        ),
    ],
)
@pytest.mark.parametrize("after", [4, 6], ids=["between passes", "within a pass"])
def test_each_kind_of_loader_resumes_without_a_warning(tmp_path, libraries, caplog, make, after):
    def script(start):
        (model, optimizer), loader = make_learner(), make()
        checkpoints = start.name(model=model, optimizer=optimizer)
        for _ in checkpoints.epochs(3):
            for _, batch in checkpoints.enumerate(loader):
                start.train(model, optimizer, batch)
        return model.state_dict()

    expect_exact_resume(script, tmp_path, every=None, notice_in=after, after=after)
    assert "WARNING" not in caplog.text


@pytest.mark.slow
@pytest.mark.needs_trainers
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
@pytest.mark.parametrize(
    "options", [{}, {"num_workers": 1, "multiprocessing_context": "fork"}], ids=["alone", "process"]
)
def test_a_second_resume_of_torchdatas_stream_without_a_state_skips_no_further_batch(
    tmp_path, libraries, monkeypatch, options
):
    monkeypatch.setattr(signal_handling, "_set_SIGCHLD_handler", Mock())  # it would stay in this process

    class Ordered(IterableDataset):
        def __iter__(self):
            return iter(SAMPLES)

    def script(start):
        (model, optimizer), loader = make_learner(), make_stateful_loader(Ordered() if options else Stream(), **options)
        for _, batch in start.name(model=model, optimizer=optimizer).enumerate(loader):
            start.train(model, optimizer, batch)
        return model.state_dict()

    run(script, tmp_path, every=None, notice_in=1)
    expect_exact_resume(script, tmp_path, every=None, notice_in=2, after=2)


@pytest.mark.parametrize("other_samples", [SAMPLES + 1, SAMPLES[:0]], ids=["other", "none"])
def test_a_resume_with_other_data_warns(tmp_path, caplog, other_samples):
    def script(start, samples):
        collect(start, start.name(values={}).enumerate(DataLoader(samples, 3)))

    run(partial(script, samples=SAMPLES), tmp_path, notice_in=1)
    run(partial(script, samples=other_samples), tmp_path)
    assert caplog.text.count("The first batch after the resume is not the one that was due") == 1


def test_a_loader_with_its_own_state_is_refused_if_the_checkpoint_has_none(tmp_path):
    run(lambda start: collect(start, start.name(values={}).enumerate(SAMPLES)), tmp_path, notice_in=1)
    with pytest.raises(worker.TrainingRefused, match="has no state for the loader"):
        run(lambda start: collect(start, start.name(values={}).enumerate(StatefulStream())), tmp_path)


@pytest.mark.slow
@pytest.mark.needs_trainers
@pytest.mark.parametrize("is_inside", [True, False], ids=["enumerate(tqdm())", "tqdm(enumerate())"])
def test_a_progress_bar_has_the_whole_length_and_no_skipped_sample_is_loaded(tmp_path, libraries, is_inside):
    from tqdm import tqdm

    class Bar(tqdm):
        monitor_interval = 0  # no thread

    def script(start):
        checkpoints, loader = start.name(values={}), DataLoader(Watched(), 3)
        bar = Bar(loader if is_inside else checkpoints.enumerate(loader), file=io.StringIO())
        seen, length = collect(start, checkpoints.enumerate(bar) if is_inside else bar)
        return [index for index, _ in seen], length, bar.total, bar.n, loader.dataset.loaded

    run(script, tmp_path, notice_in=3)
    assert run(script, tmp_path).result == ([3], 4, 4, 4 if is_inside else 1, [9, 10, 11])


# --- wrong calls


def call_enumerate_twice_in_an_epoch(checkpoints):
    for _ in checkpoints.epochs(1):
        list(checkpoints.enumerate("ab"))
        checkpoints.enumerate("ab")


def call_enumerate_within_a_pass(checkpoints):
    for _ in checkpoints.enumerate("ab"):
        checkpoints.enumerate("ab")


def call_enumerate_in_the_builtin_range(checkpoints):
    for _ in range(2):
        list(checkpoints.enumerate("ab"))


def call_enumerate_after_the_epochs(checkpoints):
    list(checkpoints.epochs(1))
    checkpoints.enumerate("ab")


def call_enumerate_in_a_step(checkpoints):
    for _ in checkpoints.steps(1):
        checkpoints.enumerate("ab")


def keep_a_pass_for_the_next_epoch(checkpoints):
    for epoch in checkpoints.epochs(2):
        if epoch == 0:
            batches = iter(checkpoints.enumerate("ab"))
        next(batches)


def iterate_twice(checkpoints):
    steps = checkpoints.steps(1)
    return [*steps, *steps]


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (call_enumerate_twice_in_an_epoch, RuntimeError, "takes one loader in each epoch .* Use the builtin enumerate"),
        (call_enumerate_within_a_pass, RuntimeError, "takes one loader in each epoch .* Use the builtin enumerate"),
        (call_enumerate_in_the_builtin_range, RuntimeError, r"in each epoch of checkpoints.epochs\(\)"),
        (call_enumerate_after_the_epochs, RuntimeError, "Use the builtin enumerate"),
        (call_enumerate_in_a_step, RuntimeError, "does not work with checkpoints.steps.* the builtin enumerate"),
        (keep_a_pass_for_the_next_epoch, RuntimeError, "belongs to an epoch that has ended"),
        (iterate_twice, RuntimeError, r"checkpoints.steps\(\) serves one loop, which has already run"),
        (lambda each: (each.epochs(1), each.steps(1)), RuntimeError, "One Checkpoints serves one loop"),
        (lambda each: each.after_step(1), TypeError, "With a dict of objects, loop over"),
        (lambda each: each.save(1), TypeError, "To keep certain steps, pass keep_every"),
        (lambda each: each.steps(1e3), TypeError, "'float' object cannot be interpreted as an integer"),
    ],
)
def test_a_wrong_call_is_an_error(tmp_path, call, error, message):
    with pytest.raises(error, match=message):
        run(lambda start: call(start.name(values={})), tmp_path, every=None)


@pytest.mark.parametrize(("method", "argument"), [("epochs", 1), ("steps", 1), ("enumerate", "ab")])
def test_the_iterators_reject_a_save_function(tmp_path, method, argument):
    with pytest.raises(TypeError, match="Pass Checkpoints a dict of objects, not a function"):
        getattr(Checkpoints(tmp_path, print), method)(argument)


# --- when they save


@pytest.mark.parametrize("has_function", [False, True], ids=["dict", "function"])
def test_a_save_is_due_every_ten_minutes_by_default(tmp_path, monkeypatch, has_function):
    clock = Mock(now=0.0)
    monkeypatch.setattr(saver, "monotonic", lambda: clock.now)
    write = (lambda folder: (folder / "state").touch()) if has_function else {"values": {}}
    checkpoints = Checkpoints(tmp_path, write)

    for step in range(1, 13) if has_function else checkpoints.steps(1, 13):
        clock.now = 60.0 * step
        if has_function:
            checkpoints.after_step(step)
    checkpoints.finish()

    assert list_saved_steps(tmp_path) == [10, 12]


def accumulate(start, batch_count=3):
    model, optimizer = make_learner()
    for step in start.name(model=model, optimizer=optimizer).steps(1, 11):
        backward(model)
        if step % batch_count == 0:
            optimizer.step()
            optimizer.zero_grad()
        start.reach()
    return model.state_dict()


def test_a_save_waits_for_the_next_step_of_the_optimizer(tmp_path):
    run(accumulate, tmp_path, every=4, keep=None)
    assert list_saved_steps(tmp_path) == [6, 9, 10]


def test_a_notice_waits_for_the_next_step_of_the_optimizer(tmp_path):
    expect_exact_resume(accumulate, tmp_path, every=None, notice_in=4, after=6)


def test_a_save_does_not_wait_for_ever_and_then_has_the_gradients(tmp_path, monkeypatch):
    monkeypatch.setattr(work, "_MOST_ACCUMULATIONS", 4)
    expect_exact_resume(partial(accumulate, batch_count=10), tmp_path, every=None, notice_in=1, after=4)


def test_the_compute_time_that_a_script_reports_outlasts_the_step_and_its_save(tmp_path, monkeypatch):
    slot, note = [0.0] * 8, [0.0] * 8
    monkeypatch.setattr(launchers_part, "_slot", lambda: slot)
    monkeypatch.setattr(launchers_part, "_note", lambda: note)

    seen = []
    for step in Checkpoints(tmp_path, {"values": {}}, every=2, notice_every=0).steps(4):
        seen.append((slot[STEP], slot[WORK]))
        worker.progress(work=0.5 + step)

    assert seen[1:] == [(1, 0.5), (2, 1.5), (3, 2.5)]


def test_each_batch_is_reported_as_a_step_of_the_whole_job(tmp_path, monkeypatch):
    run(train_epochs, tmp_path, every=None, notice_in=6)
    monkeypatch.setattr(worker, "progress", progress := Mock())
    run(train_epochs, tmp_path, every=None)
    assert [call.args[0] for call in progress.call_args_list if call.args] == [7, 8, 9, 10, 11, 12]
