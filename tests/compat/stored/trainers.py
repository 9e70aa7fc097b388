"""``save FOLDER`` trains three steps with each trainer. ``resume FOLDER`` trains two more, and checks the result.

Lightning pickles the callbacks among the hyperparameters. With Transformers, only a user's script does so.
"""

import os
import pickle
import sys
from pathlib import Path

import lightning
import torch
import transformers

from rdzv_core.worker import huggingface as for_transformers
from rdzv_core.worker import lightning as for_lightning

SAVED_STEP, LAST_STEP = 3, 5


class Module(lightning.LightningModule):
    """Each step takes 1 from its weight."""

    def __init__(self, callbacks=()):
        super().__init__()
        self.save_hyperparameters()
        self.weight = torch.nn.Parameter(torch.zeros(()))

    def forward(self, labels):
        return {"loss": self.weight * 1}

    training_step = forward

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def train_with_lightning(module, callbacks, steps, checkpoint=None):
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    saver = lightning.pytorch.callbacks.ModelCheckpoint("lightning", every_n_train_steps=SAVED_STEP)
    trainer = lightning.Trainer(accelerator="cpu", max_steps=steps, callbacks=[saver, *callbacks], **quiet)
    trainer.fit(module, torch.utils.data.DataLoader(range(9)), ckpt_path=checkpoint, weights_only=False)


def train_with_transformers(module, callbacks, steps, checkpoint=None):
    plain = {"optim": "sgd", "learning_rate": 1.0, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    quiet = {"report_to": [], "disable_tqdm": True}
    arguments = transformers.TrainingArguments(
        "transformers", max_steps=steps, use_cpu=True, per_device_train_batch_size=1, **plain, **quiet
    )
    trainer = transformers.Trainer(module, arguments, train_dataset=[{"labels": 0.0}] * 9, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=checkpoint)


def new_callbacks():
    """Return those for Lightning, and those for Transformers."""
    both = [for_lightning.RendezvousCallback("lightning/notice.ckpt")], [for_transformers.RendezvousCallback()]
    if hasattr(for_lightning, "AtomicCheckpoints"):  # since 0.1.23
        both[0].append(for_lightning.AtomicCheckpoints("lightning"))
        both[1].append(for_transformers.AtomicCheckpoints())
    return both


def save():
    of_lightning, of_transformers = new_callbacks()
    train_with_lightning(Module(of_lightning), of_lightning, SAVED_STEP)
    train_with_transformers(Module(), of_transformers, SAVED_STEP)
    Path("callbacks.pickle").write_bytes(pickle.dumps(of_transformers))


def resume():
    file = for_lightning.latest_checkpoint("lightning")
    folder = for_transformers.latest_checkpoint("transformers")
    assert Path(file).name == f"epoch=0-step={SAVED_STEP}.ckpt", file
    assert Path(folder).name == f"checkpoint-{SAVED_STEP}", folder

    of_lightning = torch.load(file, weights_only=False)["hyper_parameters"]["callbacks"]
    of_transformers = pickle.loads(Path("callbacks.pickle").read_bytes())
    assert type(of_lightning[0]) is for_lightning.RendezvousCallback
    assert type(of_transformers[0]) is for_transformers.RendezvousCallback

    if "--new-callbacks" in sys.argv:
        of_lightning, of_transformers = new_callbacks()

    for train, callbacks, checkpoint in (
        (train_with_lightning, of_lightning, file),
        (train_with_transformers, of_transformers, folder),
    ):
        module = Module()
        module.weight.data.fill_(100)  # a training that starts over must not end with the right weight
        train(module, callbacks, LAST_STEP, checkpoint)
        assert module.weight.item() == -LAST_STEP, (train, module.weight)
    print("both have resumed")


os.chdir(sys.argv[2])
{"save": save, "resume": resume}[sys.argv[1]]()
