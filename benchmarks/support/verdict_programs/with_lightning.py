"""Lightning's trainer with DDP, its own checkpoints, and our callback."""

import os

import lightning
import task
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = task.Net()

    def training_step(self, batch):
        loss = cross_entropy(self.net(batch["x"]), batch["labels"])
        self.log("loss", loss, sync_dist=True)
        return loss

    def validation_step(self, batch):
        self.log("validation_loss", cross_entropy(self.net(batch["x"]), batch["labels"]), sync_dist=True)

    def on_validation_epoch_end(self):
        if not self.trainer.sanity_checking:
            task.at("evaluated")

    def on_save_checkpoint(self, checkpoint):
        task.at("saving")

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01, momentum=0.9)


if __name__ == "__main__":
    callbacks = [ModelCheckpoint(task.FOLDER, save_last=True)]
    if task.CALLS:
        from rdzv_core.worker.lightning import RendezvousCallback

        callbacks.append(RendezvousCallback(task.FOLDER / "notice.ckpt", pause=task.PAUSE))
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        max_epochs=task.EPOCHS,
        default_root_dir=task.FOLDER,
        callbacks=callbacks,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(
        Classifier(),
        DataLoader(task.Samples(), task.BATCH, shuffle=True, num_workers=1),
        DataLoader(task.Samples(2), task.BATCH, num_workers=1),
        ckpt_path=max(task.FOLDER.glob("*.ckpt"), key=os.path.getmtime, default=None),
    )
