"""Starts a real trainer of Transformers several times, each time on another number of ranks. Each rank is a fork."""

import functools
import gc
import json
import logging
import multiprocessing
import os
import sys
from contextlib import suppress
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from unittest import mock

import peft
import torch
import torch.distributed as dist
import transformers
from accelerate import state as accelerate_state
from torch.distributed import device_mesh, fsdp
from transformers import LlamaConfig, LlamaForCausalLM, Trainer

from rdzv_core.worker.huggingface import AtomicCheckpoints, RendezvousCallback, latest_checkpoint
from tests.jobs.trainers.exact.adapters import BESIDE

ROWS = 48
USUAL = {"num_train_epochs": 1, "per_device_train_batch_size": 2, "save_steps": 1, "learning_rate": 0.05}


class Kill(BaseException):
    pass


class Line(torch.nn.Linear):
    def __init__(self, numbers):
        super().__init__(1, 1)
        self.numbers = numbers

    def forward(self, number, labels):
        self.numbers += number.tolist()
        return {"loss": (super().forward(number[:, None] / ROWS) - labels[:, None]).square().mean()}


class OwnLoader(Trainer):
    def get_train_dataloader(self):
        loader = torch.utils.data.DataLoader(self.train_dataset, 2, collate_fn=self.data_collator)
        return self.accelerator.prepare(loader)


class Watch(transformers.TrainerCallback):
    def __init__(self, seen, numbers, kill):
        self.seen = seen
        self.numbers = numbers
        self.kill = kill

    def on_step_begin(self, _args, state, *_, **__):
        if state.global_step == self.kill:
            raise Kill

    def on_step_end(self, _args, state, *_, **__):
        self.seen["samples"][state.global_step] = self.numbers.copy()
        self.numbers.clear()

    def on_save(self, _args, state, *_, **__):
        self.seen["best"].append([state.best_global_step, state.best_model_checkpoint])


def shard_on_cpus(ranks):
    """Accelerate uses FSDP only on accelerators."""
    begin = accelerate_state.AcceleratorState.__init__
    fully_shard = fsdp.fully_shard
    mesh = device_mesh.init_device_mesh("cpu", (ranks,))

    def begin_sharded(self, *args, fsdp_plugin=None, **kwargs):
        begin(self, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            self.fsdp_plugin = fsdp_plugin
            self.distributed_type = accelerate_state.DistributedType.FSDP
            accelerate_state.PartialState._shared_state["distributed_type"] = self.distributed_type

    accelerate_state.AcceleratorState.__init__ = begin_sharded
    fsdp.fully_shard = functools.wraps(fully_shard)(lambda module, **more: fully_shard(module, **more | {"mesh": mesh}))


def make_language_model(lora, beside):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=16, attention_bias=True, use_cache=False, **sizes))
    if lora is None:
        return model

    adapted = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj"], **lora))
    if beside:
        BESIDE[beside](model)
    return adapted


def train(seen, ranks, *, kill=None, own_loader=False, shards=None, lora=None, beside=None, **arguments):
    transformers.set_seed(0)
    numbers = []
    if shards:
        shard_on_cpus(ranks)
        arguments |= {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": shards}}
        model = make_language_model(lora, beside)
        data = [{"input_ids": row, "labels": row} for row in torch.randint(16, (8, 4))]
    else:
        model = Line(numbers)
        data = [{"number": number, "labels": number % 3.0} for number in range(ROWS)]

    quiet = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "label_names": ["labels"]}
    trainer = (OwnLoader if own_loader else Trainer)(
        model,
        transformers.TrainingArguments("run", **quiet | USUAL | arguments),
        train_dataset=data,
        eval_dataset=data,
        callbacks=[Watch(seen, numbers, kill), AtomicCheckpoints(), RendezvousCallback()],
    )
    trainer.train(resume_from_checkpoint=latest_checkpoint("run"))
    if not shards:
        seen["weights"] = [model.weight.item(), model.bias.item()]
    else:
        seen["weights"] = [each.full_tensor().flatten().tolist() for each in model.parameters()]
        seen["weights"] += [each.tolist() for each in model.buffers()]


def run_rank(folder, number, rank, ranks, settings):
    os.chdir(folder)
    if ranks > 1:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
        store = dist.FileStore(f"store-{number}", ranks)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks, timeout=timedelta(seconds=120))

    seen = {"samples": {}, "best": [], "error": None}
    with mock.patch.object(logging.getLogger("rdzv_core.worker"), "warning") as warning, suppress(Kill):
        try:
            train(seen, ranks, **settings)
        except Exception as error:
            seen["error"] = repr(error)
    seen["warnings"] = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    Path(f"rank-{rank}.json").write_text(json.dumps(seen))


def forget_world_size(folder):
    """Leave in our entry only what 0.1.27 has stored."""
    for file in folder.glob("run/checkpoint-*/trainer_state.json"):
        state = json.loads(file.read_text())
        for key in ("world_size", "asked_batch", "largest_batch", "weight_types"):
            del state["stateful_callbacks"]["RendezvousCallback"][key]
        file.write_text(json.dumps(state))


def start(folder, number, *, ranks=1, finds_old_entry=False, **settings):
    """Return what each rank has seen."""
    folder.mkdir(exist_ok=True)
    if finds_old_entry:
        forget_world_size(folder)

    fork = multiprocessing.get_context("fork").Process
    processes = [fork(target=run_rank, args=(folder, number, rank, ranks, settings)) for rank in range(ranks)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
        assert process.exitcode == 0
    return [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in range(ranks)]


def main():
    import_module("torch._dynamo")  # once, instead of in each fork
    gc.freeze()  # Transformers collects all garbage before each training
    os.fsync = lambda _: None  # no power is lost here

    results = {}
    for name, starts in json.loads(sys.argv[1]).items():
        results[name] = [start(Path(name).absolute(), number, **each) for number, each in enumerate(starts)]
    Path("answer.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main()
