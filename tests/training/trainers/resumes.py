"""Resumes real trainers in many ways, in one process. Prints what each resume did to the data, and what was said.

Another batch size stands in for another world: the trainers count alike in both cases.
"""

import json
import logging
import sys
import tempfile
from collections import Counter
from pathlib import Path

import lightning
import torch
import transformers
from lightning.pytorch.callbacks import GradientAccumulationScheduler, ModelCheckpoint

from rdzv_core.worker import TrainingRefused, huggingface
from rdzv_core.worker import lightning as for_lightning

EPOCHS = 2
seen = []  # the step and the samples of each batch
said = []  # what rdzv-core has logged


class Listener(logging.Handler):
    def emit(self, record):
        said.append(record.getMessage())


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        seen.append((self.global_step, batch.flatten().tolist()))
        return self.layer(batch).mean()

    def validation_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


def with_lightning(folder, step, *, batch=4, parts=1, samples=48, callback=True, saves="steps", schedule=None):
    when = {"steps": {"every_n_train_steps": 1}, "epochs": {}, "validations": {"save_on_train_epoch_end": False}}[saves]
    callbacks = [ModelCheckpoint(folder, "{step}", save_top_k=-1, **when)]
    if schedule:
        callbacks.append(GradientAccumulationScheduler({1: schedule}))
    if callback:
        callbacks.append(for_lightning.RendezvousCallback())

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=EPOCHS,
        accumulate_grad_batches=parts,
        val_check_interval=0.5 if saves == "validations" else 1.0,
        callbacks=callbacks,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = torch.utils.data.DataLoader(torch.arange(float(samples))[:, None], batch_size=batch)
    checks = torch.utils.data.DataLoader(torch.zeros(2, 1)) if saves == "validations" else None
    trainer.fit(Module(), loader, checks, ckpt_path=step and folder / f"step={step}.ckpt")


def with_transformers(folder, step, *, batch=4, parts=1, samples=48, callback=True, stream=False, **more):
    class Model(torch.nn.Linear):
        def forward(self, number, labels):
            seen.append((trainer.state.global_step, number.flatten().tolist()))
            return {"loss": super().forward(number).mean()}

    rows = [{"number": torch.tensor([float(number)]), "labels": torch.zeros(1)} for number in range(samples)]
    arguments = transformers.TrainingArguments(
        str(folder),
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=parts,
        num_train_epochs=EPOCHS,
        save_steps=2,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **more,
    )
    callbacks = [huggingface.RendezvousCallback()] if callback else []
    data = Stream(rows) if stream else rows
    trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=data, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=step and str(folder / f"checkpoint-{step}"))


def play(trainer, step, before, changes):
    train = globals()[f"with_{trainer}"]
    with tempfile.TemporaryDirectory() as folder:
        seen.clear()
        train(Path(folder), None, **before)
        calm = Counter(number for _, batch in seen for number in batch)

        # Go back to the checkpoint of that step, and train from there with the changes.
        seen[:] = [(done, batch) for done, batch in seen if done < step]
        said.clear()
        refusal = {}
        try:
            train(Path(folder), step, **(before | changes))
        except TrainingRefused as error:  # show what it has prevented
            refusal = {"refusal": str(error)}
            train(Path(folder), step, **(before | changes | {"callback": False}))

    resumed = Counter(number for _, batch in seen for number in batch if number in calm)
    return {"repeated": (resumed - calm).total(), "left_out": (calm - resumed).total(), "said": list(said)} | refusal


logging.getLogger("rdzv_core").addHandler(Listener())
Path(sys.argv[2]).write_text(json.dumps({name: play(*case) for name, case in json.loads(sys.argv[1]).items()}))
