"""Real architectures of Transformers in tiny sizes, and data for them. Nothing is downloaded."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
import transformers

from tests.jobs.trainers.exact.tensors import draw_noise, seeded, small_network

WORDS = 16
IMAGE_TOKEN = WORDS - 1
PATCHES = 4
"""The tokens of one image."""

SIZE = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
VISION = SIZE | {"image_size": 8, "patch_size": 4}
TEXT = SIZE | {"vocab_size": WORDS, "max_position_embeddings": 16}
DECODER = TEXT | {"num_key_value_heads": 2, "head_dim": 4, "use_cache": False}


class Architecture(NamedTuple):
    model_class: str
    inputs: str
    settings: Callable[[float], dict]
    """Returns the arguments of the configuration, for a rate of dropout."""


def _decoder(**more: object) -> Callable[[float], dict]:
    return lambda dropout: DECODER | {"attention_dropout": dropout} | more


def _llava(dropout: float) -> dict:
    return {
        "text_config": _decoder(model_type="llama")(dropout),
        "vision_config": VISION | {"model_type": "clip_vision_model"},
        "image_token_index": IMAGE_TOKEN,
        "image_seq_length": PATCHES,
        "vision_feature_layer": -1,
    }


def _gemma_3(dropout: float) -> dict:
    return {
        "text_config": _decoder()(dropout),
        "vision_config": VISION | {"vision_use_head": False},
        "image_token_index": IMAGE_TOKEN,
        "mm_tokens_per_image": PATCHES,
    }


def _gpt_2(dropout: float) -> dict:
    size = {"vocab_size": WORDS, "n_positions": 16, "n_embd": 8, "n_layer": 1, "n_head": 2, "use_cache": False}
    return size | {"resid_pdrop": dropout, "embd_pdrop": 0.0, "attn_pdrop": 0.0}


def _encoder(size: dict) -> Callable[[float], dict]:
    return lambda dropout: size | {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": 0.0}


ARCHITECTURES = {
    "vit": Architecture("ViTForImageClassification", "images", _encoder(VISION)),
    "bert": Architecture("BertForMaskedLM", "text", _encoder(TEXT)),
    "gpt-2": Architecture("GPT2LMHeadModel", "text", _gpt_2),
    "tied llama": Architecture("LlamaForCausalLM", "text", _decoder(tie_word_embeddings=True)),
    "mixtral": Architecture("MixtralForCausalLM", "text", _decoder(num_local_experts=2, num_experts_per_tok=2)),
    "qwen3-moe": Architecture(
        "Qwen3MoeForCausalLM", "text", _decoder(moe_intermediate_size=8, num_experts=2, num_experts_per_tok=2)
    ),
    "llava": Architecture("LlavaForConditionalGeneration", "both", _llava),
    "gemma 3": Architecture("Gemma3ForConditionalGeneration", "both", _gemma_3),
}
PLAIN = "plain"
"""A module of torch that is no model of Transformers."""
INSTALLED = [name for name, architecture in ARCHITECTURES.items() if architecture.model_class in dir(transformers)]


class Plain(torch.nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.layers = small_network(dropout)

    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict:
        return {"loss": (self.layers(inputs) - labels).square().mean()}


def build_model(name: str, dropout: float) -> torch.nn.Module:
    if name == PLAIN:
        return Plain(dropout)
    model_class = getattr(transformers, ARCHITECTURES[name].model_class)
    return model_class(model_class.config_class(**ARCHITECTURES[name].settings(dropout)))


class Samples(torch.utils.data.Dataset):
    def __init__(self, architecture: str, count: int, *, has_noise: bool = False) -> None:
        self.inputs = "numbers" if architecture == PLAIN else ARCHITECTURES[architecture].inputs
        self.has_noise = has_noise
        self.has_token_types = architecture == "gemma 3"
        self.images = torch.randn(count, 3, 8, 8, generator=seeded(count))
        self.texts = torch.randint(1, IMAGE_TOKEN, (count, 4), generator=seeded(count))

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> dict:
        image = self.images[index]
        text = self.texts[index]
        if self.has_noise:
            noise = draw_noise()
            image = image + 0.1 * noise
            text = (text + int(noise * WORDS)) % IMAGE_TOKEN

        if self.inputs == "numbers":
            numbers = image[:, 0, 0]
            return {"inputs": numbers, "labels": numbers.prod(0, keepdim=True)}
        if self.inputs == "images":
            return {"pixel_values": image, "labels": int(image.mean() > 0)}
        if self.inputs == "text":
            return {"input_ids": text, "labels": text}

        tokens = torch.cat([torch.full((PATCHES,), IMAGE_TOKEN), text])
        sample = {"pixel_values": image, "input_ids": tokens, "labels": tokens}
        if self.has_token_types:
            sample["token_type_ids"] = (tokens == IMAGE_TOKEN).long()
        return sample
