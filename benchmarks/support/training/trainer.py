"""Train a small GPT-2 with the Trainer of Transformers. It imports datasets first, as sorted imports have it."""

import os
import time
from pathlib import Path

import datasets
import torch
from loop import mark, wait_if_like_nccl
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

mark("imports")


class Marks(TrainerCallback):
    def on_train_begin(self, *_, **__):
        mark("model")

    def on_step_end(self, *_, **__):
        mark("step")
        time.sleep(float(os.environ["GPU_SECONDS"]))


config = GPT2Config(n_layer=2, n_head=4, n_embd=128, n_positions=64, vocab_size=2000, bos_token_id=0, eos_token_id=0)
words = torch.randint(2000, (256, 16)).tolist()
arguments = TrainingArguments(
    "checkpoints",
    use_cpu=True,
    max_steps=1_000_000,
    per_device_train_batch_size=2,
    save_steps=10,
    save_total_limit=3,
    disable_tqdm=True,
    report_to=[],
)
table = datasets.table.InMemoryTable.from_pydict({"input_ids": words, "labels": words})
samples = datasets.Dataset(
    table, fingerprint="words"
)  # without one it pickles the table, which fails with this pyarrow
trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=samples, callbacks=[Marks()])
newest = max(Path("checkpoints").glob("*/trainer_state.json"), key=os.path.getmtime, default=None)
try:
    trainer.train(resume_from_checkpoint=newest and str(newest.parent))
except RuntimeError:
    wait_if_like_nccl()
    raise
