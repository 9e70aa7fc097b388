"""Trains, resumes and tests with the real Lightning and objects among the hyperparameters. Hydra starts it.

It writes to ``seen.json`` how each scenario has ended. One process runs them all, because the imports take seconds.
"""

import argparse
import dataclasses
import enum
import functools
import json
import pickle
from datetime import timedelta
from fractions import Fraction
from pathlib import Path

import hydra
import lightning
import numpy as np
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.utilities import AttributeDict
from omegaconf import OmegaConf
from torch.utils.data import DataLoader

from rdzv_core.worker.lightning import AtomicCheckpoints, latest_checkpoint

SAMPLES = DataLoader(torch.arange(8.0).reshape(4, 2), batch_size=2)


class Size(enum.Enum):
    SMALL = 1


@dataclasses.dataclass
class Settings:
    rate: float = 0.1


class Model(lightning.LightningModule):
    def __init__(self, settings):
        super().__init__()
        self.save_hyperparameters(settings, logger=False)
        self.layer = torch.nn.Linear(2, 1)
        self.steps = []

    def training_step(self, batch):
        self.steps.append(self.global_step)
        return self.layer(batch).square().mean()

    def test_step(self, batch):
        self.log("output", self.layer(batch).mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


class LateModel(Model):
    def setup(self, stage):
        self.hparams["value"] = Path("data")


class Data(lightning.LightningDataModule):
    def __init__(self, settings):
        super().__init__()
        self.save_hyperparameters(settings, logger=False)

    def train_dataloader(self):
        return SAMPLES

    def test_dataloader(self):
        return SAMPLES


def fit(folder, model, data, epochs, plugin):
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=epochs,
        callbacks=[ModelCheckpoint(folder), AtomicCheckpoints(folder)],
        plugins=plugin and plugin(),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, datamodule=data, ckpt_path=latest_checkpoint(folder))
    return trainer


def resume_and_test(folder, settings, *, saved=None, data_settings=None, model_class=Model, plugin=None):
    """Return the steps of the resumed training, or the name of its error."""
    fit(folder, model_class(saved or settings), Data(data_settings or {}), 1, plugin)
    model = model_class(settings)
    try:
        trainer = fit(folder, model, Data(data_settings or {}), 2, plugin)
        trainer.test(model, datamodule=Data({}), ckpt_path="best", verbose=False)
    except pickle.UnpicklingError:
        return "UnpicklingError"
    return model.steps


@hydra.main(version_base=None)
def main(configuration):
    values = {
        "path": Path("data"),
        "namespace": argparse.Namespace(inner=argparse.Namespace(rate=0.1)),
        "omegaconf": OmegaConf.create({"sizes": [1, 2], "again": "${sizes}"}),
        "structured omegaconf": OmegaConf.structured(Settings),
        "part of hydra's configuration": configuration.model,
        "other hyperparameters": AttributeDict(rate=0.1),
        "enum": Size.SMALL,
        "dataclass": Settings(),
        "partial": functools.partial(torch.optim.Adam, lr=0.1),
        "module": torch.nn.Linear(2, 2),
        "constant and functions": [torch.channels_last, torch.tanh, "Q: {}".format],
        "timedelta": timedelta(minutes=1),
        "numpy scalar": np.float32(0.1),
        "numpy array": np.arange(3),
    }
    path = {"value": Path("data")}
    seen = {name: resume_and_test(name, {"value": value}) for name, value in values.items()}
    seen["hydra's configuration"] = resume_and_test("hydra", configuration)
    seen["datamodule"] = resume_and_test("datamodule", {}, data_settings=path)
    seen["set in setup()"] = resume_and_test("late", {}, model_class=LateModel)
    seen["asynchronous"] = resume_and_test("asynchronous", path, plugin=AsyncCheckpointIO)
    foreign = resume_and_test("foreign", path, saved={"value": Fraction(1, 3)})

    trusts_all = lightning.__version__.startswith("2.5")
    Path("seen.json").write_text(json.dumps({"own": seen, "foreign": foreign, "trusts_all": trusts_all}))


main()
