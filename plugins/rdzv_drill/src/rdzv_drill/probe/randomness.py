"""Reads the global generators of random numbers."""

from __future__ import annotations

import sys

import torch

from .fingerprints import DATA_RUNS, fingerprint_of, fingerprint_of_repr


def random_states() -> dict[str, str]:
    """Return a fingerprint for each generator that the program can have used."""
    states = {"torch": fingerprint_of(torch.get_rng_state(), DATA_RUNS)}
    if torch.cuda.is_initialized():
        states["CUDA"] = fingerprint_of(torch.cuda.get_rng_state())
    if python := sys.modules.get("random"):
        states["Python"] = str(hash(python.getstate()[1]))
    if numpy := sys.modules.get("numpy.random"):
        state = numpy.get_state(legacy=False)["state"]
        states["NumPy"] = fingerprint_of_repr([fingerprint_of(state[key]) for key in sorted(state)])
    return states
