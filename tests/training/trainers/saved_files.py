"""Small files in the formats of ``torch.save()`` and safetensors, made without either library."""

from __future__ import annotations

import io
import json
import pickle
from zipfile import ZipFile

COMPLETE = b"state_dict optimizer_states"
ONLY_WEIGHTS = b"state_dict"


def archive(keys: bytes) -> bytes:
    buffer = io.BytesIO()
    with ZipFile(buffer, "w") as file:
        file.writestr("archive/data.pkl", keys)
        file.writestr("archive/data/0", b"tensor")
    return buffer.getvalue()


def archive_of_step(step: int, protocol: int = 2) -> bytes:
    """A complete checkpoint, whose first keys are in Lightning's order."""
    return archive(pickle.dumps({"epoch": 3, "global_step": step, "optimizer_states": []}, protocol))


def safetensors(data: bytes = b"tensor") -> bytes:
    tensors = {"bias": {"data_offsets": [0, 1]}, "weight": {"data_offsets": [1, len(data)]}}
    header = json.dumps({"__metadata__": {}, **tensors}).encode()
    return len(header).to_bytes(8, "little") + header + data
