"""Train a small GPT-2 of Transformers."""

import torch
from loop import train
from transformers import AutoModelForCausalLM, GPT2Config

config = GPT2Config(n_layer=2, n_head=4, n_embd=128, n_positions=64, vocab_size=2000, bos_token_id=0, eos_token_id=0)
words = torch.randint(2000, (2, 16))
train(lambda: AutoModelForCausalLM.from_config(config), lambda model: model(words, labels=words).loss)
