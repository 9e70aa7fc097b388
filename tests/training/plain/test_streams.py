"""A stream in the dict, whose loader has no state: it resumes exactly, or is refused."""

from itertools import islice, product

import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader, IterableDataset

from rdzv_core.worker import TrainingRefused
from tests.training.plain.starts import expect_exact_resume, expect_same, make_learner, run

REFUSAL = "could not rewind the stream 'data'"


class Stream(IterableDataset):
    """It shuffles by its number of epochs, which is its state. Its sixth batch is not full."""

    def __init__(self):
        self.epochs = self.samples = 0

    def __iter__(self):
        self.epochs += 1
        yield from self.draw()

    def draw(self):
        for sample in torch.rand(17, 2, generator=torch.Generator().manual_seed(self.epochs)):
            self.samples += 1
            yield sample

    def state_dict(self):
        return {"epochs": self.epochs}

    def load_state_dict(self, tree):
        vars(self).update(tree)


class CountsAtItsEnd(Stream):
    def __iter__(self):
        yield from self.draw()
        self.epochs += 1


class Count:
    """Its ``repr()`` has an address."""

    def __init__(self, number):
        self.number = number


class CountsInAnObject(Stream):
    def state_dict(self):
        return {"epochs": Count(self.epochs)}

    def load_state_dict(self, tree):
        self.epochs = tree["epochs"].number


class HasConstantTensor(Stream):
    def __iter__(self):
        return self.draw()

    def state_dict(self):
        return {"weights": torch.ones(3)}


class HasPosition(Stream):
    def state_dict(self):
        return {"epochs": self.epochs, "samples": self.samples}


class HasShard(Stream):
    """Its state first moves with the fourth batch."""

    def state_dict(self):
        return {"shard": self.samples // 10}


class HasTwoShards(Stream):
    """Its position moves once in a pass, as a count of epochs does. It applies a loaded one at its next pass."""

    def __init__(self):
        self.shard = self.first_shard = 0

    def __iter__(self):
        first, self.first_shard = self.first_shard, 0
        for self.shard in range(first, 2):
            yield from torch.rand(9, 2, generator=torch.Generator().manual_seed(self.shard))
        self.shard = 0

    def state_dict(self):
        return {"shard": self.shard}

    def load_state_dict(self, tree):
        self.shard = self.first_shard = tree["shard"]


class CountsInATensor(Stream):
    def state_dict(self):
        return {"epochs": torch.tensor(self.epochs)}


class CountsInATensorAtOnce(CountsInATensor):
    def __iter__(self):
        self.epochs += 1
        return self.draw()


class Endless(HasPosition):
    def __iter__(self):
        while True:
            self.samples += 1
            yield torch.rand(2, generator=torch.Generator().manual_seed(self.samples))


LOADERS = {
    "directly": lambda stream: DataLoader(stream, 3),
    "in a wrapper": lambda stream: DataLoader(ChainDataset([stream]), 3),
    "after another": lambda stream: DataLoader(ChainDataset([Stream(), stream]), 6),
    "a slice": lambda stream: islice(DataLoader(stream, 3), 6),
}


def make_script(kind, reading="directly", epoch_count=3, is_named=True):
    def script(start):
        (model, optimizer), stream = make_learner(), kind()
        checkpoints = start.name(model=model, optimizer=optimizer, data=stream if is_named else None)
        for _ in checkpoints.epochs(epoch_count):
            for _, batch in checkpoints.enumerate(LOADERS[reading](stream)):
                start.train(model, optimizer, batch)
        return model.state_dict()

    return script


@pytest.mark.parametrize(
    ("kind", "reading"),
    [
        *product([HasPosition, HasShard, CountsInATensor, CountsInATensorAtOnce], ["directly"]),
        *product([HasPosition, HasShard, CountsInATensor], ["in a wrapper", "after another"]),
    ],
)
def test_a_state_that_a_resume_could_not_rewind_is_refused(tmp_path, kind, reading):
    with pytest.raises(TrainingRefused, match=REFUSAL):
        run(make_script(kind, reading), tmp_path, every=None)


def test_a_refused_job_resumes_exactly_once_its_stream_is_left_out(tmp_path):
    with pytest.raises(TrainingRefused, match=REFUSAL):
        run(make_script(HasPosition), tmp_path, every=1)

    mended = make_script(HasPosition, is_named=False)
    resumed = run(mended, tmp_path, every=1)
    assert resumed.first_step == 1
    expect_same(resumed.result, run(mended, None).result)


@pytest.mark.parametrize("step", [1, 3], ids=["later", "with the first batch"])
def test_a_state_that_first_moves_after_a_resume_is_refused_too(tmp_path, step):
    script = make_script(HasShard, epoch_count=1)
    run(script, tmp_path, every=None, notice_in=step)
    with pytest.raises(TrainingRefused, match=REFUSAL):
        run(script, tmp_path, every=None)


@pytest.mark.parametrize("step", [8, 11, 12], ids=["within a pass", "before its last batch", "after it"])
@pytest.mark.parametrize(
    ("kind", "reading"),
    [
        *product([Stream, CountsAtItsEnd, CountsInAnObject], ["directly", "in a wrapper", "after another"]),
        (HasTwoShards, "in a wrapper"),
        (HasConstantTensor, "in a wrapper"),
        (Endless, "a slice"),
    ],
)
def test_a_state_that_a_resume_can_rewind_is_exact(tmp_path, kind, reading, step):
    expect_exact_resume(make_script(kind, reading), tmp_path, every=None, notice_in=step, after=step)
