"""The Trainer of Transformers without our callback. It saves for half its time. See recovery/cut_saves.py."""

import os
import signal
import sys
import time

import torch
from progress import Progress
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

folder, megabytes = sys.argv[1], int(sys.argv[2])
os.chdir(folder)
signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handler of its launcher

progress = Progress()
if progress.life:
    time.sleep(3600)  # the next round must not replace the checkpoint that the benchmark reads


class SaveHalfTheTime(TrainerCallback):
    """Lets each step last as long as the previous save, as if it waited for a GPU."""

    began = 0.0
    step_ends_at = 0.0

    def on_pre_optimizer_step(self, *_, **__):
        time.sleep(max(0.0, self.step_ends_at - time.monotonic()))

    def on_step_end(self, *_, **__):
        self.began = time.monotonic()
        progress.say("saving")

    def on_save(self, *_, **__):
        progress.say("saved")
        seconds = time.monotonic() - self.began
        self.step_ends_at = time.monotonic() + seconds


# A frozen table of positions makes the checkpoint large, and the steps cheap.
config = GPT2Config(n_layer=2, n_head=4, n_embd=256, n_positions=16, vocab_size=2000, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config)
model.transformer.wpe = torch.nn.Embedding.from_pretrained(torch.ones(megabytes * 1024, config.n_embd))

samples = [{"input_ids": words, "labels": words} for words in torch.randint(2000, (256, 16))]
arguments = TrainingArguments(
    "checkpoints",
    use_cpu=True,
    max_steps=1_000_000,
    per_device_train_batch_size=2,
    save_steps=1,
    save_total_limit=2,
    disable_tqdm=True,
    report_to=[],
)
Trainer(model, arguments, train_dataset=samples, callbacks=[SaveHalfTheTime()]).train()
