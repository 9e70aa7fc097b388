"""The model of a drawn training with its optimizers, and what they do with one batch."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import AbstractContextManager, nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW, NAdam, Optimizer, lr_scheduler, swa_utils

from tests.jobs.plain.exact.configurations import Configuration
from tests.jobs.plain.exact.loaders import FEATURES
from tests.jobs.trainers.exact.devices import DEVICE
from tests.jobs.trainers.exact.tensors import digest

RATE = 0.02


def make_model(configuration: Configuration) -> nn.Sequential:
    """No number of ranks divides the first layer evenly."""
    layers = OrderedDict(
        first=nn.Linear(FEATURES, 17),
        norm=nn.BatchNorm1d(17) if configuration.batch_norm else nn.Identity(),
        dropout=nn.Dropout(configuration.dropout),
        up=nn.Linear(17, 8, bias=False),
        tanh=nn.Tanh(),
        down=nn.Linear(8, 5),
    )
    if configuration.tied:
        layers |= {"original": nn.Linear(5, 5, bias=False), "twin": nn.Linear(5, 5, bias=False)}

    model = nn.Sequential(layers).to(DEVICE, getattr(torch, configuration.dtype))
    if configuration.tied:
        model.twin.weight = model.original.weight
    model.first.requires_grad_(not configuration.unfreeze)
    return model


def distribute(model: nn.Sequential, configuration: Configuration) -> nn.Module:
    """Return the module to call, which is a wrapper or the model itself."""
    if configuration.parallel == "own weights":
        return model
    if not configuration.has_shards:
        return DistributedDataParallel(model)

    shape = (2, 2) if configuration.parallel in ("hsdp", "fsdp2 and tensor") else (configuration.ranks,)
    mesh = init_device_mesh(DEVICE, shape, mesh_dim_names=("outer", "inner")[-len(shape) :])
    if "tensor" in configuration.parallel:
        parallelize_module(model, mesh["inner"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    if configuration.parallel != "tensor":
        for module in (model.up, model):
            fully_shard(module, mesh=mesh["outer"] if "tensor" in configuration.parallel else mesh)
    return model


class SharedWork(Optimizer):
    """Each rank alone has the momentum of some parameters. It is float32, whatever the type of the parameter."""

    def __init__(self, parameters: list[nn.Parameter]) -> None:
        super().__init__(parameters, {"lr": RATE})

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for number, parameter in enumerate(group["params"]):
                owner = number % dist.get_world_size()
                if owner == dist.get_rank() and parameter.grad is not None:
                    speed = self.state[parameter].setdefault("speed", torch.zeros(parameter.shape, device=DEVICE))
                    parameter -= group["lr"] * speed.mul_(0.9).add_(parameter.grad)
                dist.broadcast(parameter, owner)


def make_optimizers(parameters: list[nn.Parameter], configuration: Configuration) -> list[Optimizer]:
    if configuration.parallel == "shared work":
        return [SharedWork(parameters)]
    if configuration.parallel == "zero":
        return [ZeroRedundancyOptimizer(parameters, AdamW, lr=RATE)]

    match configuration.optimizer:
        case "adamw":
            return [AdamW(parameters, RATE)]
        case "nadam":
            return [NAdam(parameters, RATE)]
        case "sgd":
            return [SGD(parameters, RATE, momentum=0.9)]
    return [AdamW(parameters[:-2], RATE), SGD(parameters[-2:], RATE, momentum=0.9)]


def make_scheduler(optimizer: Optimizer, configuration: Configuration) -> lr_scheduler.LRScheduler | None:
    if configuration.scheduler is None:
        return None
    if configuration.scheduler == "plateau":
        return lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.2, factor=0.5)
    return lr_scheduler.MultiStepLR(optimizer, [1, 2, 3, 8, 13], 0.7)


def digest_local(tensors: dict[str, object]) -> str:
    """Hash this rank's part of each tensor. Plain numbers count too."""
    local = {name: each.to_local() if isinstance(each, DTensor) else each for name, each in tensors.items()}
    return digest({name: torch.as_tensor(each) for name, each in local.items() if each is not None})


class Learner:
    def __init__(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self.model = make_model(configuration)
        average = swa_utils.get_ema_multi_avg_fn(0.9)
        self.ema = swa_utils.AveragedModel(self.model, multi_avg_fn=average) if configuration.ema else None
        self.network = distribute(self.model, configuration)

        late = set(self.model.first.parameters()) if configuration.add_group else set()
        self.optimizers = make_optimizers([each for each in self.model.parameters() if each not in late], configuration)
        self.scheduler = make_scheduler(self.optimizers[0], configuration)
        self.scaler = torch.amp.GradScaler(DEVICE, growth_interval=3, enabled=configuration.scaler)

    def named_parts(self) -> dict[str, object]:
        """Return what the script names in the dict of ``Checkpoints``."""
        parts = {"model": self.network, "scheduler": self.scheduler, "scaler": self.scaler, "ema": self.ema}
        if self.configuration.optimizers_in_list:
            return parts | {"optimizers": self.optimizers}
        return parts | {f"optimizer{number}": each for number, each in enumerate(self.optimizers)}

    def add_group(self) -> None:
        self.optimizers[0].add_param_group({"params": list(self.model.first.parameters()), "lr": RATE / 2})

    def compute_loss(self, batch: torch.Tensor) -> torch.Tensor:
        batch = batch.to(DEVICE, getattr(torch, self.configuration.dtype))
        with self._autocasting():
            outputs = self.network(batch)
        return (outputs - batch.sum(1, keepdim=True)).square().mean()

    def backward(self, batch: torch.Tensor, weight: float, *, index: int, overflows: bool) -> torch.Tensor:
        """Add the gradients of a batch, and return its loss."""
        if self.configuration.zero_grad == "before" and index % self.configuration.accumulate == 0:
            self.model.zero_grad()

        with self._synchronizing(self.is_step_due(index) or not self.configuration.no_sync):
            loss = weight * self.compute_loss(batch)
            self.scaler.scale(loss * float("inf") if overflows else loss).backward()
        return loss

    def is_step_due(self, index: int) -> bool:
        return (index + 1) % self.configuration.accumulate == 0

    def step(self, *, has_slow_turn: bool) -> None:
        """With two rhythms, the second optimizer steps only in its turn, and keeps its gradients until then."""
        configuration = self.configuration
        is_slow_idle = configuration.optimizer == "two rhythms" and not has_slow_turn
        optimizers = self.optimizers[:1] if is_slow_idle else self.optimizers
        for optimizer in optimizers:
            self.scaler.step(optimizer)
        self.scaler.update()

        if configuration.zero_grad != "before":
            for owner in (*optimizers, self.model.first):  # that layer may have no optimizer yet
                owner.zero_grad(set_to_none=configuration.zero_grad == "after")
        if self.ema:
            self.ema.update_parameters(self.model)
        if configuration.scheduler == "step":
            self.scheduler.step()

    def end_evaluation(self) -> None:
        if isinstance(self.model, FSDPModule):
            self.model.reshard()  # only a backward pass would do that for the root
        self.model.train()

    def digests(self) -> dict[str, str]:
        """Describe all that this rank has in memory, whether or not a checkpoint holds it."""
        moments = {}
        for optimizer in self.optimizers:
            state = getattr(optimizer, "optim", optimizer).state  # ZeRO has an inner optimizer
            for name, parameter in self.model.named_parameters():
                moments |= {f"{name} {key}": value for key, value in state.get(parameter, {}).items()}

        return {
            "weights": digest_local(self.model.state_dict()),
            "moments": digest_local(moments),
            "ema": digest_local(self.ema.state_dict() if self.ema else {}),
            "rates": repr([group["lr"] for optimizer in self.optimizers for group in optimizer.param_groups]),
            "scheduler": repr(self.scheduler and self.scheduler.last_epoch),
            "scaler": repr(self.scaler.state_dict()),
        }

    def _autocasting(self) -> AbstractContextManager[object]:
        if self.configuration.autocast is None:
            return nullcontext()
        return torch.autocast(DEVICE, getattr(torch, self.configuration.autocast))

    def _synchronizing(self, synchronizes: bool) -> AbstractContextManager[object]:
        if isinstance(self.model, FSDPModule):
            self.model.set_requires_gradient_sync(synchronizes)
        if isinstance(self.network, DistributedDataParallel) and not synchronizes:
            return self.network.no_sync()
        return nullcontext()
