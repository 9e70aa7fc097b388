"""The sweep's job for Transformers."""

from __future__ import annotations

import math
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import safetensors.torch
import torch
import transformers
from transformers.trainer_pt_utils import LengthGroupedSampler

from rdzv_core.worker.huggingface import AtomicCheckpoints, RendezvousCallback, latest_checkpoint
from rdzv_training.trainers.resuming import is_before
from tests.jobs.trainers.exact.adapters import BESIDE, add_adapter
from tests.jobs.trainers.exact.architectures import INSTALLED, PLAIN, Samples, build_model
from tests.jobs.trainers.exact.configurations import BATCH_SIZE, EPOCHS, Configuration, one_of
from tests.jobs.trainers.exact.devices import BACKEND, IS_ON_GPU
from tests.jobs.trainers.exact.results import Ending
from tests.jobs.trainers.exact.snapshots import FOLDER
from tests.jobs.trainers.exact.tensors import digest, digest_training
from tests.jobs.trainers.sweep.with_transformers import reset as reset


@dataclass(frozen=True, kw_only=True)
class Job(Configuration):
    architecture: str = one_of(*[PLAIN] * 3, *INSTALLED)
    pretrained: bool = one_of(False, True)
    """The model comes from ``from_pretrained()``, which may convert its weights."""
    adapter: str | None = one_of(*[None] * 12, "lora", "lora", "added", "compiled", "two", "prompt")
    beside: str | None = one_of(None, *BESIDE)
    """What the training changes beside its adapter."""
    bfloat16: bool = one_of(*[False] * 7, True)
    """Adafactor trains such weights, and keeps its state in float32."""
    limit: int = one_of(3, 1, 2)
    """``save_total_limit``."""
    schedule: str = one_of("linear", "cosine", "reduce_lr_on_plateau")
    best: bool = one_of(True, True, False)
    """``load_best_model_at_end``."""
    eval_epochs: bool = one_of(False, True)
    """The trainer evaluates after each epoch, even if it saves by steps."""
    restore: bool = one_of(True, True, False)
    """``restore_callback_states_from_checkpoint``."""
    finds_unused: bool | None = one_of(None, False)
    """``ddp_find_unused_parameters``. Without that search, DDP sorts its buckets after the first step."""
    sampler: str | None = one_of(*[None] * 6, "by length", "weighted")

    saves_at_notice = True

    @property
    def is_distributed(self) -> bool:
        return self.ranks > 1

    def adjusted(self) -> Job:
        job = super().adjusted()._adjust_adapter()
        if job.best or not job.save_steps:  # the best model needs a save at each evaluation
            job = replace(job, eval_epochs=False)
        if job.architecture == PLAIN:
            job = replace(job, pretrained=False)
        if job.architecture not in ("bert", "gpt-2", "tied llama"):  # the others get images or numbers in float32
            job = replace(job, bfloat16=False)
        if job.autocast:  # it needs weights in float32
            job = replace(job, bfloat16=False)
        if not hasattr(torch.optim, "preserve_state_dtype_on_load"):  # see "Limits of exact resumes"
            job = replace(job, bfloat16=False)

        if job.architecture not in (PLAIN, "vit", "tied llama"):  # another may have unused parameters
            job = replace(job, finds_unused=None)

        if is_before(transformers.__version__, 5, 0):  # on CPUs, it cannot load an optimizer on several ranks
            job = replace(job, ranks=1)
        if is_before(transformers.__version__, 4, 52) and job.batches % job.accumulate:  # see "Supported versions"
            job = replace(job, rows=12)
        return job

    def _adjust_adapter(self) -> Job:
        if not self.adapter or not find_spec("peft"):
            return replace(self, adapter=None, beside=None)

        job = self
        if job.architecture not in ("vit", "bert") or job.adapter == "prompt":
            job = replace(job, architecture="tied llama")
        if job.adapter in ("added", "compiled"):  # the trainer alone fails to load them, and so gives no comparison
            job = replace(job, best=False)

        # DDP gives all ranks the buffers of rank 0 before each step. What the others have after a step is never used.
        if job.beside == "statistics":
            job = replace(job, ranks=1)
        return job

    @property
    def batches(self) -> int:
        """The batches of one rank in an epoch."""
        return self.rows // BATCH_SIZE if self.drop_last else math.ceil(self.rows / BATCH_SIZE)


class Places(transformers.TrainerCallback):
    """Reports the places for a kill, and notes each evaluation and the weights of each save."""

    def __init__(self, reach: Callable[[str, int], None]) -> None:
        self.reach = reach
        self.losses_by_step: dict[int, float] = {}
        self.weights_by_step: dict[int, str | None] = {}

    def on_step_begin(self, _args, state, *_, **__):
        self.reach("batch", state.global_step)

    def on_prediction_step(self, _args, state, *_, **__):
        self.reach("validation", state.global_step)

    def on_evaluate(self, _args, state, *_, metrics, **__):
        self.losses_by_step[state.global_step] = metrics["eval_loss"]

    def on_save(self, args, state, *_, model, **__):
        """The trainer has written its files, but ``AtomicCheckpoints`` has not marked them yet."""
        self.reach("after a save", state.global_step)
        if args.load_best_model_at_end:
            weights = digest_values(model)
        else:
            weights = digest_file(f"{FOLDER}/checkpoint-{state.global_step}", state)
        self.weights_by_step[state.global_step] = weights

    def right_best(self) -> str | None:
        """Return the weights of the last save whose evaluation was the best so far."""
        best = None
        lowest_loss = math.inf
        for step, loss in self.losses_by_step.items():
            if loss < lowest_loss:
                lowest_loss = loss
                best = self.weights_by_step.get(step, best)
        return best


def digest_values(model: torch.nn.Module) -> str:
    """Hash the weights in float64, which loses nothing. PEFT casts the best adapter to float32 when it loads it."""
    return digest({name: tensor.double() for name, tensor in model.state_dict().items()})


def digest_file(folder: str | None, state: transformers.TrainerState) -> str | None:
    """Hash the weights of a checkpoint, if it exists. Only rank 0 knows that it has finished the file."""
    if not folder or not state.is_world_process_zero or not Path(folder).exists():
        return None
    [file] = Path(folder).glob("*.safetensors")
    return digest(safetensors.torch.load_file(file))


class Trainer(transformers.Trainer):
    last: str | None = None
    """The weights that the best model has replaced."""
    memory: str | None = None
    """The same with all buffers, and the optimizer's state."""

    sampler: str | None = None

    def _get_train_sampler(self, *args):
        numbers = list(range(1, len(self.train_dataset) + 1))
        if self.sampler == "by length":  # as the trainer's own option does, which needs samples of text
            return LengthGroupedSampler(BATCH_SIZE, lengths=[number % 3 for number in numbers])
        if self.sampler == "weighted":
            return torch.utils.data.WeightedRandomSampler(numbers, len(numbers))
        return super()._get_train_sampler(*args)

    def _load_best_model(self) -> None:
        self.last = digest_values(self.model)
        self.memory = digest_training(self.model, [self.optimizer])
        super()._load_best_model()


@cache
def pretrain(architecture: str, dropout: float) -> tuple[type, str]:
    """Return the class of a model, and a folder for its ``from_pretrained()``."""
    transformers.set_seed(1)
    model = build_model(architecture, dropout)
    folder = tempfile.mkdtemp()
    model.save_pretrained(folder)
    return type(model), folder


def make_model(job: Job) -> torch.nn.Module:
    if job.pretrained:
        model_class, folder = pretrain(job.architecture, job.dropout)
        transformers.set_seed(0)
        model = model_class.from_pretrained(folder)
    else:
        transformers.set_seed(0)
        model = build_model(job.architecture, job.dropout)

    if job.adapter:
        model = add_adapter(model, job.adapter, job.beside)
    return model.bfloat16() if job.bfloat16 else model


def make_arguments(job: Job) -> transformers.TrainingArguments:
    saves = "steps" if job.save_steps else "epoch"
    return transformers.TrainingArguments(
        FOLDER,
        num_train_epochs=EPOCHS,
        max_steps=job.max_steps or -1,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=job.accumulate,
        learning_rate=0.05,
        optim="adafactor" if job.bfloat16 else transformers.TrainingArguments.optim,
        lr_scheduler_type=job.schedule,
        lr_scheduler_kwargs={"patience": 0, "factor": 0.8} if job.schedule == "reduce_lr_on_plateau" else {},
        dataloader_drop_last=job.drop_last,
        dataloader_num_workers=job.workers,
        dataloader_persistent_workers=job.persistent,
        per_device_eval_batch_size=BATCH_SIZE,
        eval_strategy="epoch" if job.eval_epochs else saves,
        eval_steps=job.save_steps,
        save_strategy=saves,
        save_steps=job.save_steps or 1,
        save_total_limit=job.limit,
        load_best_model_at_end=job.best,
        metric_for_best_model="eval_loss",
        restore_callback_states_from_checkpoint=job.restore,
        label_names=["labels"],
        remove_unused_columns=False,
        ddp_backend=BACKEND if job.is_distributed else None,
        ddp_find_unused_parameters=job.finds_unused,
        use_cpu=not IS_ON_GPU,
        fp16=job.autocast == "float16",
        bf16=job.autocast == "bfloat16",
        report_to=[],
        disable_tqdm=True,
    )


def train(job: Job, reach: Callable[[str, int], None], *, has_callbacks: bool) -> Ending:
    """Train or resume in the working directory. The trainer alone also resumes from the newest complete checkpoint."""
    places = Places(reach)
    callbacks = [places]
    if job.patience:
        callbacks.append(transformers.EarlyStoppingCallback(job.patience))
    if has_callbacks:
        callbacks += [AtomicCheckpoints(), RendezvousCallback()]

    trainer = Trainer(
        make_model(job),
        make_arguments(job),
        train_dataset=Samples(job.architecture, job.rows * job.ranks, has_noise=job.noise),
        eval_dataset=Samples(job.architecture, BATCH_SIZE * job.ranks),
        callbacks=callbacks,
    )
    trainer.sampler = job.sampler
    if job.autocast == "float16" and not IS_ON_GPU:  # Accelerate would silently train in float32
        trainer.accelerator.native_amp = True
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
    trainer.train(resume_from_checkpoint=latest_checkpoint(FOLDER))

    state = trainer.state
    weights = digest_values(trainer.model)
    memory = trainer.memory or digest_training(trainer.model, [trainer.optimizer])
    if job.best:
        return Ending(
            state.global_step, trainer.last or weights, weights, memory=memory, right_best=places.right_best()
        )

    # Transformers 4.49 names a folder for each best evaluation, even if it has saved none. We do not change that.
    right_best = places.right_best() if hasattr(state, "best_global_step") else None
    best = digest_file(state.best_model_checkpoint, state)
    return Ending(state.global_step, weights, best, memory=memory, right_best=right_best)


def warm_up(jobs: list[Job]) -> None:
    transformers.utils.logging.disable_progress_bar()
    for architecture, adapter in {(job.architecture, job.adapter) for job in jobs}:
        job = Job(architecture=architecture, adapter=adapter, best=False, max_steps=1, save_steps=1)
        train(job, lambda *_: None, has_callbacks=False)
        shutil.rmtree(FOLDER)
        reset()

    for architecture, dropout in {(job.architecture, job.dropout) for job in jobs if job.pretrained}:
        make_model(Job(architecture=architecture, dropout=dropout, pretrained=True))


def enter_rank(_rank: int) -> None:
    """Transformers reads the variables for each training."""
