"""Runs TRL's own ``sft.py`` on a tiny model, with the two lines that it lacks: our callback, and the resume.

Its argument is a folder to work in. Round 1 waits in step 7 until it has a notice.
"""

import json
import os
import runpy
import sys
import time
from pathlib import Path

import tokenizers
import transformers
import trl
from transformers.trainer_utils import get_last_checkpoint

sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress

from rdzv_core import worker
from rdzv_core.worker.huggingface import RendezvousCallback

GLOBAL_BATCH, HELD_STEP = 12, 7
WORDS = ["<end>", *"abcdefghijklmno"]
log = Progress()

kept = []
"""The trainer is never freed: on a busy machine, the destructor of gloo's process group may deadlock on the GIL."""


def create_model_and_data(folder: Path) -> None:
    """Each worker makes the same ones for itself."""
    transformers.set_seed(0)
    config = transformers.GPT2Config(vocab_size=len(WORDS), n_positions=16, n_embd=8, n_layer=1, n_head=1)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder / "model")

    splitter = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<end>"))
    splitter.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=splitter, eos_token="<end>", pad_token="<end>")
    tokenizer.save_pretrained(folder / "model")

    (folder / "data").mkdir(exist_ok=True)
    rows = (json.dumps({"text": f"{first} {second} {first}"}) for first in WORDS[1:7] for second in WORDS[1:11])
    (folder / "data" / "train.jsonl").write_text("\n".join(rows))


class Observer(transformers.TrainerCallback):
    def on_step_end(self, _args, state, *_, **__):
        step = state.global_step
        log.say("step", step=step, world=int(os.environ["WORLD_SIZE"]))
        while step == HELD_STEP and os.environ["RDZV_ROUND"] == "1" and not worker.notice():
            time.sleep(0.02)


class ResumingTrainer(trl.SFTTrainer):
    def train(self, **_):
        kept.append(self)
        self.add_callback(Observer())
        self.add_callback(RendezvousCallback())
        return super().train(resume_from_checkpoint=get_last_checkpoint(self.args.output_dir))


own = Path(os.environ["RDZV_TEST_PROGRESS"])
create_model_and_data(own)
trl.SFTTrainer = ResumingTrainer
sys.argv[1:] = [
    f"--model_name_or_path={own / 'model'}",
    f"--dataset_name={own / 'data'}",
    f"--output_dir={sys.argv[1]}",
    "--per_device_train_batch_size=2",
    f"--gradient_accumulation_steps={GLOBAL_BATCH // 2 // int(os.environ['WORLD_SIZE'])}",
    "--num_train_epochs=3",
    "--save_steps=5",
    "--use_cpu=true",
    "--bf16=false",
    "--report_to=none",
]
runpy.run_module("trl.scripts.sft", run_name="__main__")
os._exit(0)
