"""What ``RendezvousCallback`` adds to the trainer's state, and so to each checkpoint."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

NAME = "RendezvousCallback"
"""Our entry in ``stateful_callbacks``. A trainer without this callback ignores it."""

# The keys within the entry.
FEED = "feed"
"""The global batch, and the samples and steps of an epoch."""
GRADIENT_ORDER = "gradient_order"
"""The order by which DDP has filled its buckets."""
WORLD_SIZE = "world_size"
ASKED_BATCH = "asked_batch"
"""The global batch that the script's arguments give. The feed has another if a resume has kept an earlier batch."""
LARGEST_BATCH = "largest_batch"
"""The largest global batch of the training so far."""
WEIGHT_TYPES = "weight_types"
"""How many weights of each type the optimizer trains."""


def find(stateful_callbacks: dict[str, Any]) -> dict[str, Any]:
    """Return our entry; an empty one if the checkpoint was saved without the callback."""
    entry = stateful_callbacks.get(NAME)
    return entry if isinstance(entry, dict) else {}


def read(checkpoint: str) -> dict[str, Any]:
    """Read our entry before the trainer has loaded its state."""
    state = json.loads(Path(checkpoint, "trainer_state.json").read_bytes())
    return find(state.get("stateful_callbacks") or {})
