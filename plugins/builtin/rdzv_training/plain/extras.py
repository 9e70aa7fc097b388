"""What no ``state_dict()`` contains: frozen parameters, layers in evaluation mode, and gradients that await a step."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from rdzv_training.plain.parts import list_parameters


class Extras:
    """A part of our own. It knows layers and parameters by their order.

    Create it after the models' ``state_dict()``, which makes FSDP2 put the sharded parameters back.
    """

    def __init__(self, models: Iterable[Any], optimizers: Iterable[Any], *, used_by: Iterable[Any] = ()) -> None:
        """``used_by`` are the optimizers that have used up their gradients."""
        holder = torch.nn.ModuleList(models)
        self._layers = list(holder.modules())[1:]
        self.model_parameters = list(holder.parameters())

        in_models = set(map(id, self.model_parameters))
        trained = [parameter for optimizer in optimizers for parameter in list_parameters(optimizer)]
        self._parameters = self.model_parameters + [each for each in trained if id(each) not in in_models]
        self._used = {id(parameter) for optimizer in used_by for parameter in list_parameters(optimizer)}

    def state_dict(self) -> dict[str, Any]:
        """Return the flags as texts of zeros and ones."""
        gradients = [parameter.grad for parameter in self._parameters]
        pending = {
            number: gradient
            for number, gradient in enumerate(gradients)
            if gradient is not None and id(self._parameters[number]) not in self._used
        }
        return {
            "training": _encode([layer.training for layer in self._layers]),
            "requires_grad": _encode([parameter.requires_grad for parameter in self._parameters]),
            "has_gradient": _encode([each is not None and not each.is_sparse for each in gradients]),
            "gradients": pending,
        }

    def load_state_dict(self, tree: dict[str, Any]) -> None:
        """A used gradient becomes zero, because an optimizer treats that differently from no gradient."""
        if len(self._layers) == len(tree["training"]):  # torch.compile() may have added some
            for layer, flag in zip(self._layers, tree["training"], strict=True):
                if layer.training != (flag == "1"):
                    layer.training = flag == "1"

        if len(self._parameters) != len(tree["requires_grad"]):  # a model has left the dict, so the order has shifted
            return

        flags = zip(self._parameters, tree["requires_grad"], tree["has_gradient"], strict=True)
        for number, (parameter, requires_grad, has_gradient) in enumerate(flags):
            parameter.requires_grad_(requires_grad == "1")
            if number in tree["gradients"]:
                parameter.grad = _move_to(parameter, tree["gradients"][number])
            elif has_gradient == "1":
                parameter.grad = torch.zeros_like(parameter, dtype=parameter.grad_dtype)
            else:
                parameter.grad = None


def _move_to(parameter: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
    return gradient if gradient.device == parameter.device else gradient.to(parameter.device)


def _encode(flags: Sequence[bool]) -> str:
    return "".join(["1" if flag else "0" for flag in flags])
