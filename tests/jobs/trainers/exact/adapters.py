"""The ways in which scripts add an adapter of PEFT to a model, and what they train beside it."""

from __future__ import annotations

from functools import partial

import torch

WIDTH = 8
"""Of the embeddings, in all tiny architectures."""


def add_adapter(model: torch.nn.Module, kind: str, beside: str | None) -> torch.nn.Module:
    """Return the model to train."""
    import peft  # the oldest trainers come without it

    lora = partial(peft.LoraConfig, r=2, target_modules=["q_proj", "v_proj", "query", "value"])
    base = model
    if kind == "added":
        model.add_adapter(lora())
    elif kind == "prompt":
        prompt = peft.PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2, encoder_hidden_size=WIDTH)
        model = peft.get_peft_model(model, prompt)
    elif kind == "prefix":
        prefix = partial(peft.PrefixTuningConfig, task_type="CAUSAL_LM", num_virtual_tokens=2, prefix_projection=True)
        model = peft.get_peft_model(model, prefix(encoder_hidden_size=WIDTH))
    else:
        model = peft.get_peft_model(model, lora())
    if kind == "two":  # the second stays frozen, as the reference of a training on preferences does
        model.add_adapter("reference", lora())

    if beside:
        BESIDE[beside](base)

    if kind == "compiled":
        torch.compiler.set_stance("force_eager")  # only the wrapper matters, and tracing takes seconds
        return torch.compile(model, backend="eager")
    return model


def _unfreeze_norms(model: torch.nn.Module) -> None:
    for name, parameter in model.named_parameters():
        if "norm" in name.lower():
            parameter.requires_grad_(True)


def _follow_embeddings(model: torch.nn.Module, layer: torch.nn.Module) -> None:
    model.after_embeddings = layer
    model.get_input_embeddings().register_forward_hook(lambda _, __, rows: layer(rows.flatten(0, 1)).view_as(rows))


def _add_projector(model: torch.nn.Module) -> None:
    _follow_embeddings(model, torch.nn.Linear(WIDTH, WIDTH))


def _add_statistics(model: torch.nn.Module) -> None:
    _follow_embeddings(model, torch.nn.BatchNorm1d(WIDTH, affine=False))


def _add_spectral_norm(model: torch.nn.Module) -> None:
    """A frozen layer whose buffers change in each step, although it is no ``BatchNorm``."""
    layer = torch.nn.utils.spectral_norm(torch.nn.Linear(WIDTH, WIDTH))
    _follow_embeddings(model, layer.requires_grad_(False))


BESIDE = {
    "norms": _unfreeze_norms,
    "projector": _add_projector,
    "statistics": _add_statistics,
    "spectral norm": _add_spectral_norm,
}
