"""Train three linear layers with Lightning, which handles SIGTERM."""

import os
import time
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from loop import mark, wait_if_like_nccl
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

mark("imports")


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(256, 512), nn.GELU(), nn.Linear(512, 512), nn.GELU(), nn.Linear(512, 8))

    def training_step(self, batch):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-4)


class Marks(lightning.Callback):
    def on_train_start(self, *_):
        mark("model")

    def on_train_batch_end(self, *_):
        mark("step")
        time.sleep(float(os.environ["GPU_SECONDS"]))

    def on_exception(self, *_):
        wait_if_like_nccl()


trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    devices=1,
    max_epochs=-1,
    callbacks=[Marks(), ModelCheckpoint("checkpoints")],
    logger=False,
    enable_progress_bar=False,
)
samples = DataLoader(TensorDataset(torch.randn(480, 256), torch.randint(8, (480,))), batch_size=16)
newest = max(Path("checkpoints").glob("*.ckpt"), key=os.path.getmtime, default=None)
trainer.fit(Classifier(), samples, ckpt_path=newest)
