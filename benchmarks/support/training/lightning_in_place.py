"""Lightning on two nodes, without our callbacks. It saves for half its time. See recovery/cut_saves.py."""

import os
import signal
import sys
import tempfile
import time

import lightning
import torch
from progress import Progress

folder, megabytes = sys.argv[1], int(sys.argv[2])
os.chdir(folder)
signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handler of its launcher

# Lightning writes a temporary file, and moves it. On a cluster, that is a copy to another file system.
tempfile.tempdir = os.environ["RDZV_TEST_OTHER_DISK"]

progress = Progress()
if progress.life:
    time.sleep(3600)  # the next round must not replace the checkpoint that the benchmark reads


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)
        self.frozen_weights = [torch.ones(2**20) for _ in range(megabytes // 4)]

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["frozen"] = self.frozen_weights

    def on_train_batch_end(self, *_):
        began = time.monotonic()
        progress.say("saving")
        self.trainer.save_checkpoint("checkpoint.pt")
        progress.say("saved")
        time.sleep(time.monotonic() - began)  # in place of a GPU


trainer = lightning.Trainer(accelerator="cpu", num_nodes=2, strategy="ddp", max_epochs=-1, barebones=True)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(1000, 8)))
