"""A user's script for Lightning. Its arguments name the callbacks that its module keeps among its hyperparameters."""

import sys

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

from rdzv_core.worker.lightning import AtomicCheckpoints, RendezvousCallback, latest_checkpoint


class Module(lightning.LightningModule):
    def __init__(self, callbacks):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return (self.layer(batch) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)


lightning.seed_everything(0)
ours = [AtomicCheckpoints("checkpoints"), RendezvousCallback("checkpoints/notice.ckpt")]
module = Module([callback for callback in ours if type(callback).__name__ in sys.argv])
loader = torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=2, shuffle=True)

saver = ModelCheckpoint("checkpoints", every_n_train_steps=10)  # within the second epoch
trainer = lightning.Trainer(accelerator="cpu", max_steps=18, logger=False, callbacks=[saver, *ours])
trainer.fit(module, loader, ckpt_path=latest_checkpoint("checkpoints"))
