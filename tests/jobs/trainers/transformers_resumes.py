"""Interrupts real trainers of Transformers, resumes them, and writes down how each start has ended.

An epoch has four steps. The evaluation likes step 4 best, and step 12 better still.
"""

import copy
import gc
import json
import logging
import multiprocessing
import os
import pickle
import random
import sys
import tempfile
import weakref
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest import mock

import numpy
import safetensors.torch
import torch
import torch.distributed as dist
import transformers

from rdzv_core.worker.huggingface import AtomicCheckpoints, RendezvousCallback, latest_checkpoint
from rdzv_training.huggingface.resume import internals
from rdzv_training.trainers import training
from tests.jobs.trainers.exact.adapters import add_adapter
from tests.jobs.trainers.exact.tensors import digest_training

SIZE = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 2}
VISION = SIZE | {"image_size": 8, "patch_size": 4}
TEXT = SIZE | {"vocab_size": 16, "num_key_value_heads": 2, "head_dim": 4, "use_cache": False}


class Kill(BaseException):
    pass


class Plain(torch.nn.Linear):
    _keys_to_ignore_on_save = None

    def forward(self, input_ids, labels):
        outputs = super().forward(torch.dropout(input_ids.float(), 0.3, self.training))
        return {"loss": (outputs - labels).square().mean()}


class ScaledForImageClassification(transformers.ViTForImageClassification):
    def __init__(self, config, scale):
        super().__init__(config)
        self.scale = torch.nn.Parameter(torch.tensor(scale))


def build_llava():
    text, vision = TEXT | {"model_type": "llama"}, VISION | {"model_type": "clip_vision_model"}
    config = transformers.LlavaConfig(text_config=text, vision_config=vision, image_token_index=99)
    return transformers.LlavaForConditionalGeneration(config)


MODELS = {
    "plain": lambda: Plain(4, 4),
    "vit": lambda: transformers.ViTForImageClassification(transformers.ViTConfig(**VISION)),
    "subclass": lambda: ScaledForImageClassification(transformers.ViTConfig(**VISION), 2.0),
    "experts": lambda: transformers.MixtralForCausalLM(transformers.MixtralConfig(**TEXT, num_local_experts=12)),
    "tied": lambda: transformers.LlamaForCausalLM(transformers.LlamaConfig(**TEXT, tie_word_embeddings=True)),
    "llava": build_llava,
}


class Rows(torch.utils.data.Dataset):
    def __init__(self, count, *, has_images, has_noise):
        self.count = count
        self.has_images = has_images
        self.has_noise = has_noise

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        if index >= self.count:  # Transformers iterates over a dataset to measure its rows
            raise IndexError(index)

        generator = torch.Generator().manual_seed(index)
        if self.has_images:
            return {"pixel_values": torch.randn(3, 8, 8, generator=generator), "labels": index % 2}

        words = torch.randint(16, (4,), generator=generator)
        if self.has_noise:
            words = (words + torch.randint(16, (4,)) + random.randrange(16) + numpy.random.randint(16)) % 16
        return {"input_ids": words, "labels": words}


class Watch(transformers.TrainerCallback):
    """Notes the events, as a logger that uploads the model does."""

    def __init__(self, seen, kill, stop):
        self.seen = seen
        self.kill = kill
        self.stop = stop

    def on_step_begin(self, _args, state, *_, **__):
        if state.global_step == self.kill:
            raise Kill
        self.seen["steps"].append(state.global_step + 1)

    def on_step_end(self, _args, state, control, **_):
        if state.global_step == self.stop:  # as at a time limit
            control.should_training_stop = control.should_save = True

    def on_epoch_end(self, *_, **__):
        self.seen["events"].append("epoch end")

    def on_evaluate(self, _args, state, *_, **__):
        self.seen["events"].append(f"evaluation {state.global_step}")

    def on_save(self, args, state, *_, model, **__):
        self.seen["events"].append(f"save {state.global_step}")
        self.seen["marked at a save"].append(sorted(path.parent.name for path in Path(args.output_dir).glob("*/whole")))
        self.seen["saved"][state.global_step] = digest(model)

    def on_train_end(self, *_, model, **__):
        self.seen["weights"] = digest(model)


class Freezes(transformers.TrainerCallback):
    """Ends the training of the norms after step 3."""

    def on_step_begin(self, _args, state, *_, model, **__):
        if state.global_step >= 3:
            model.get_base_model().model.norm.requires_grad_(False)


class Draws(transformers.TrainerCallback):
    def on_save(self, *_, **__):
        torch.rand(1)  # as a sampled text does


class MovesAway(transformers.TrainerCallback):
    def on_save(self, args, state, *_, **__):
        os.rename(f"{args.output_dir}/checkpoint-{state.global_step}", f"{args.output_dir}/kept-{state.global_step}")


class OwnLoader(transformers.Trainer):
    """Stores one more tensor among the weights, and loads it itself."""

    def _save(self, output_dir=None, state_dict=None):
        super()._save(output_dir, self.model.state_dict() | {"extra": torch.ones(3)})

    def _load_from_checkpoint(self, resume_from_checkpoint, model=None):
        super()._load_from_checkpoint(resume_from_checkpoint, model)
        self.extra = safetensors.torch.load_file(f"{resume_from_checkpoint}/model.safetensors")["extra"]


class OwnNames(transformers.Trainer):
    def _save(self, output_dir=None, state_dict=None):
        super()._save(output_dir, {f"old.{name}": value for name, value in self.model.state_dict().items()})


class OwnDataLoader(transformers.Trainer):
    def get_train_dataloader(self):
        return torch.utils.data.DataLoader(self.train_dataset, 2, collate_fn=self.data_collator)


def digest(model):
    return digest_training(model, [])


def make_model(kind, latest, *, built="", saves=None, extra="", adapter=None, bfloat16=False):
    transformers.set_seed(0)
    model = MODELS[kind]()
    arguments = {"scale": 2.0} if kind == "subclass" else {}

    if built in ("pretrained", "from the checkpoint"):
        with tempfile.TemporaryDirectory() as source:
            model.save_pretrained(source)
            is_resumed = latest and built == "from the checkpoint"
            model = type(model).from_pretrained(latest if is_resumed else source, **arguments)
    if built == "from own names" and latest:
        saved = safetensors.torch.load_file(f"{latest}/model.safetensors")
        model.load_state_dict({name.removeprefix("old."): value for name, value in saved.items()})
    if built == "lora":
        import peft  # the oldest trainers come without it

        model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules="all-linear"))
    if adapter:
        model = add_adapter(model, *adapter)

    if saves:
        model.save_pretrained = partial(model.save_pretrained, **saves)
    if extra:
        model.register_buffer("extra", torch.ones(3), persistent=extra == "saved")
    return model.bfloat16() if bfloat16 else model


def make_arguments(folder, changes):
    usual = {"num_train_epochs": 4, "per_device_train_batch_size": 2, "learning_rate": 0.05, "save_total_limit": 3}
    usual |= {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "metric_for_best_model": "score"}
    usual |= {"label_names": ["labels"], "remove_unused_columns": False, "logging_strategy": "no"}
    return transformers.TrainingArguments(folder, use_cpu=True, report_to=[], disable_tqdm=True, **usual | changes)


def start(folder, *, model="plain", kill=None, stop=None, patience=(), ours="both", noise=False, **settings):
    """Run one start of the script. All other settings are for ``make_model()``, or are the trainer's arguments."""
    seen = {"steps": [], "events": [], "saved": {}, "marked at a save": [], "error": None}
    if dist.is_initialized():
        dist.barrier()  # the last start has ended on all ranks
    latest = latest_checkpoint(folder)
    how = {name: settings.pop(name) for name in ("built", "saves", "extra", "adapter", "bfloat16") if name in settings}
    trainer_class = globals().get(settings.pop("trainer", ""), transformers.Trainer)
    others = [Watch(seen, kill, stop), *map(transformers.EarlyStoppingCallback, patience)]
    others += [globals()[name] for name in settings.pop("callbacks", [])]
    rows = partial(Rows, has_images=model in ("vit", "subclass"), has_noise=noise)

    def score(_):
        step = trainer.state.global_step
        return {"score": {4: 100, 12: 200}.get(step, step if step < 4 else 0)}

    callbacks = {
        "both": [AtomicCheckpoints, RendezvousCallback],
        "first": [AtomicCheckpoints, RendezvousCallback],
        "atomic": [AtomicCheckpoints],
        "rendezvous": [RendezvousCallback],
        "quiet": [RendezvousCallback(notice_every=0)],  # it may run beside ranks without it
    }.get(ours, [])
    arguments = make_arguments(folder, settings)
    trainer = trainer_class(
        make_model(model, latest, **how),
        arguments,
        train_dataset=rows(8 * arguments.world_size),
        eval_dataset=rows(2),
        compute_metrics=score,
        callbacks=callbacks + others if ours == "first" else others + callbacks,
    )
    if ours == "added late":
        trainer.add_callback(AtomicCheckpoints)
        trainer.add_callback(RendezvousCallback)

    logger = logging.getLogger("rdzv_core.worker")
    with mock.patch.object(logger, "warning") as warning, mock.patch.object(logger, "info") as info, suppress(Kill):
        try:
            trainer.train(resume_from_checkpoint=latest)
        except Exception as error:
            seen["error"] = repr(error)

    seen["warnings"] = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    seen["lines"] = [call.args[0] % call.args[1:] for call in info.call_args_list]
    seen["evaluations"] = [row["step"] for row in trainer.state.log_history if "eval_score" in row]
    seen["best"] = Path(trainer.state.best_model_checkpoint or "").name
    saved = [path for path in Path(folder).rglob("*") if not path.match("_trains-*.lock")]  # the claim beats on
    seen["files"] = {str(path): path.stat().st_mtime_ns for path in saved}
    return seen


def play(folder, settings, starts):
    """Return what an undisturbed job sees with and without our callbacks, and what each of the starts sees."""
    return {
        "calm": start(f"{folder}/calm", **settings),
        "alone": start(f"{folder}/alone", **settings | {"ours": "none"}),
        "starts": [start(f"{folder}/run", **settings | changes) for changes in starts],
    }


def find_private_names():
    """Return the names that have moved. The scenes show that the others still do what we expect."""
    methods = [value for name, value in vars(internals).items() if name.isupper() and isinstance(value, str)]
    return [name for name in [*methods, "_inner_training_loop"] if not hasattr(transformers.Trainer, name)]


def count_converted_tensors():
    """Load four layers of experts. Return how many converted tensors were alive at once, and how many were made."""
    model = transformers.MixtralForCausalLM(transformers.MixtralConfig(**TEXT | {"num_hidden_layers": 4}))
    model.save_pretrained("experts")
    trainer = transformers.Trainer(
        model, make_arguments("unused", {"eval_strategy": "no"}), callbacks=[AtomicCheckpoints]
    )
    run_converter, made, alive = internals.run_converter, [], [0]

    def run_and_count(*arguments):
        tensors = run_converter(*arguments)
        made.extend(map(weakref.ref, tensors.values()))
        alive.append(len([tensor for tensor in made if tensor() is not None]))
        return tensors

    with mock.patch.object(internals, "run_converter", run_and_count):
        trainer._load_from_checkpoint("experts")
    return max(alive), len(made)


def copy_loaders():
    """A search for hyperparameters pickles the trainer. Return whether each copy would load into its own model."""
    trainer = transformers.Trainer(
        Plain(4, 4), make_arguments("unused", {"eval_strategy": "no"}), callbacks=[AtomicCheckpoints]
    )
    os.mkdir("copied")
    safetensors.torch.save_file({"weight": torch.zeros(4, 4), "bias": torch.zeros(4)}, "copied/model.safetensors")

    results = []
    before = digest(trainer.model)
    for twin in (copy.deepcopy(trainer), pickle.loads(pickle.dumps(trainer))):
        twin._load_from_checkpoint("copied")
        results.append(digest(trainer.model) == before != digest(twin.model))
    return results


def play_as_rank(rank, scenes):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    dist.init_process_group(
        "gloo", store=dist.FileStore("store", 2), rank=rank, world_size=2, timeout=timedelta(seconds=90)
    )

    results = {}
    for name, (settings, starts) in scenes.items():
        if "ours by rank" in settings:
            settings["ours"] = settings.pop("ours by rank")[rank]
            training._WAIT_FOR_CALLBACKS = 0.5
        results[name] = play(name, settings | {"ddp_backend": "gloo"}, starts)
    Path(f"rank-{rank}.json").write_text(json.dumps(results))


def play_on_two_ranks(scenes):
    fork = multiprocessing.get_context("fork").Process
    processes = [fork(target=play_as_rank, args=(rank, scenes)) for rank in range(2)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    return json.loads(Path("rank-0.json").read_text())


def main():
    torch.utils.data._utils.MP_STATUS_CHECK_INTERVAL = (
        0.5  # the processes of a loader in the garbage are awaited so long
    )
    gc.freeze()  # Transformers collects all garbage before each training
    transformers.utils.logging.disable_progress_bar()
    os.fsync = lambda _: None  # no power is lost here
    scenes, scenes_of_two_ranks = json.loads(sys.argv[1])

    results = play_on_two_ranks(scenes_of_two_ranks) if scenes_of_two_ranks else {}
    results |= {"moved": find_private_names(), "converted": count_converted_tensors(), "copies": copy_loaders()}
    results |= {name: play(name, *scene) for name, scene in scenes.items()}
    Path("answer.json").write_text(json.dumps(results))


if __name__ == "__main__":  # the fork server of a loader imports this file too
    main()
