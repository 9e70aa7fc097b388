"""Trains with real trainers on two workers, each with a shard of its own. Each worker writes down what it has done."""

import gc
import json
import multiprocessing
import os
import sys
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from unittest import mock

import lightning
import torch
import torch.distributed as dist
from accelerate.data_loader import prepare_data_loader
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import BatchSampler, DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

from rdzv_core import worker

sys.path.append(str(Path(__file__).parents[2] / "jobs" / "workers"))
from old_callbacks import callback_class

STEPS = 8
ROW = {"labels": torch.ones(1)}


class Restart(BaseException):
    pass


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class OverstatedStream(Stream):
    def __len__(self):
        return 5


class OverstatedBatches(BatchSampler):
    def __len__(self):
        return 5


LOADERS = {
    "sized": DataLoader,
    "prepared": lambda rows: prepare_data_loader(DataLoader(rows * 2), num_processes=2, process_index=dist.get_rank()),
    "stream": lambda rows: DataLoader(Stream(rows)),
    "overstated stream": lambda rows: DataLoader(OverstatedStream(rows)),
    "overstated batches": lambda rows: DataLoader(rows, batch_sampler=OverstatedBatches(range(len(rows)), 1, False)),
}


def with_lightning(folder, loader, release, seen, *, notice_every=1, validates_after=None, fetches=False, **arguments):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            seen["steps"] += 1
            return self.layer(batch["labels"]).sum()

        def validation_step(self, _batch):
            if savers:  # a collective, which would meet the barrier of a rank that saves first
                self.log("loss", 1.0, sync_dist=True, batch_size=1)

        def on_train_batch_end(self, *_):
            # As with an interval of time, which each rank measures on its own clock.
            if validates_after and self.global_rank == 0:
                self.trainer.val_check_batch = 1 if self.global_step == validates_after else 100

        def on_validation_end(self):
            if validates_after:
                self.trainer.val_check_batch = 100

        def on_save_checkpoint(self, _checkpoint):
            seen["saves"].append(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    class FetchingModule(Module):
        def training_step(self, dataloader_iter):
            batch, _, _ = next(dataloader_iter)
            return super().training_step(batch)

    ours = callback_class("lightning", release)(folder / "notice.ckpt", notice_every=notice_every)
    save_steps = arguments.pop("save_steps", None)
    savers = [ModelCheckpoint(folder, every_n_train_steps=save_steps)] if save_steps else []
    defaults = {"check_val_every_n_epoch": None, "val_check_interval": 100}
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=STEPS,
        callbacks=[*savers, ours],
        use_distributed_sampler=False,
        logger=False,
        enable_checkpointing=bool(savers),
        enable_progress_bar=False,
        enable_model_summary=False,
        **(defaults | arguments),
    )
    trainer.fit(FetchingModule() if fetches else Module(), loader, DataLoader([ROW]))


def with_transformers(folder, loader, release, seen, *, notice_every=1, ends_epoch=None, **arguments):
    class Model(torch.nn.Linear):
        def forward(self, labels):
            if self.training:
                seen["steps"] += 1
            return {"loss": super().forward(labels).sum()}

    class ShardedTrainer(Trainer):
        def get_train_dataloader(self):
            return loader

    class Saves(TrainerCallback):
        def on_save(self, _args, state, *_, **__):
            seen["saves"].append(state.global_step)

    class EndsEpoch(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if args.process_index == 0 and state.global_step == 2:
                control.should_epoch_stop = True

    class EndsEpochAtSave(TrainerCallback):
        on_save = EndsEpoch.on_step_end

    arguments.setdefault("save_strategy", "no")
    settings = TrainingArguments(
        str(folder), max_steps=STEPS, use_cpu=True, report_to=[], disable_tqdm=True, **arguments
    )
    ours = callback_class("huggingface", release)(notice_every=notice_every)
    callbacks = {
        None: [ours],
        "before ours": [EndsEpoch(), ours],
        "after ours": [ours, EndsEpoch()],
        "at the save": [EndsEpochAtSave(), ours],
    }[ends_epoch]
    ShardedTrainer(Model(1, 1), settings, None, loader.dataset, [ROW] * 2, callbacks=[Saves(), *callbacks]).train()


def play(folder, trainer, lengths, notice_in, settings):
    """Only rank 1 gets the notice, in the step ``notice_in``."""
    rank = dist.get_rank()
    seen = {"steps": 0, "saves": [], "waits": False, "asked_in": 0, "timed": [], "confirms": False}
    real_all_reduce = dist.all_reduce

    def all_reduce(*args, **kwargs):
        is_ours = sys._getframe(1).f_code.co_name == "_sums_of_all"
        if is_ours and seen["steps"] in seen["saves"]:
            seen["confirms"] = True
        return real_all_reduce(*args, **kwargs)

    def notice():
        seen["asked_in"] = seen["steps"]
        has_come = notice_in is not None and seen["steps"] >= notice_in
        return "a notice" if has_come and rank == 1 else None

    def progress(step=None, *, work=0.0, **_):
        if work:
            seen["timed"].append(step)

    def saved(*, wait):
        seen["waits"] = wait
        raise Restart

    rows = [ROW] * lengths[rank]
    kind = settings.pop("loaders", ["sized", "sized"])[rank]
    loader = LOADERS[kind](rows)
    release = settings.pop("releases", ["today", "today"])[rank]
    train = with_lightning if trainer == "lightning" else with_transformers
    with (
        mock.patch.multiple(worker, notice=notice, progress=progress, saved=saved),
        mock.patch.object(dist, "all_reduce", all_reduce),
        suppress(Restart),
    ):
        train(folder, loader, release, seen, **settings)
    return seen


def work(rank, scenes, folder):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", GROUP_RANK="0")
    os.environ.update(TORCHELASTIC_RUN_ID="shards", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    store = dist.FileStore(str(folder / "store"), 2)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2, timeout=timedelta(seconds=60))

    results = []
    for number, scene in enumerate(scenes):
        print("scene", scene, file=sys.stderr, flush=True)
        results.append(play(folder / str(number), *scene))
        dist.barrier()
    (folder / f"rank-{rank}.json").write_text(json.dumps(results))


gc.freeze()  # Transformers collects all garbage before each training
fork = multiprocessing.get_context("fork").Process  # so the trainers are imported once
processes = [fork(target=work, args=(rank, json.loads(sys.argv[1]), Path.cwd())) for rank in range(2)]
for process in processes:
    process.start()
for process in processes:
    process.join()
sys.exit(any(process.exitcode for process in processes))
