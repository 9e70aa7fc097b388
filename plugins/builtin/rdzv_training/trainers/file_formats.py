"""Reads what a checkpoint file says about itself. It unpickles nothing, and reads no tensor data.

A file of an unknown format counts as whole.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import BinaryIO
from zipfile import BadZipFile, ZipFile

# torch.save() writes a zip archive without a comment, so the archive's last record has a fixed size.
_ZIP_START = b"PK\x03\x04"
_ZIP_END = b"PK\x05\x06"
_ZIP_END_SIZE = 22

_START_SIZE = 1024
"""An archive begins with the pickle of its keys, uncompressed. Lightning's step is the second of them."""
_STEP = re.compile(rb"global_step(?:q.|\x94)(?:K(.)|M(..)|J(....))", re.DOTALL)
"""In a pickle: the key, its entry in the memo, and a number of one, two or four bytes."""

_SAFETENSORS_PREFIX_SIZE = 8
"""A file of safetensors begins with the size of its header, in so many bytes."""
_LARGEST_SAFETENSORS_HEADER = 100_000_000


def is_cut_short(path: Path) -> bool:
    """Whether a file of safetensors or of ``torch.save()`` lacks its end."""
    with path.open("rb", buffering=0) as file:  # a buffer would read on into the tensors
        size = os.fstat(file.fileno()).st_size
        if path.suffix == ".safetensors":
            return _lacks_tensors(file, size)
        return _lacks_end_of_archive(file, size)


def has_only_weights(path: Path) -> bool:
    """Whether a file of ``torch.save()`` lacks Lightning's entry for the optimizers."""
    with path.open("rb", buffering=0) as file:
        if file.read(len(_ZIP_START)) != _ZIP_START:  # torch's legacy format mixes keys and tensors
            return False

        try:
            with ZipFile(file) as archive:
                # This member has the checkpoint's keys. Each tensor is a member of its own.
                indexes = [name for name in archive.namelist() if name.endswith("/data.pkl")]
                return bool(indexes) and b"optimizer_states" not in archive.read(indexes[0])
        except BadZipFile:  # torch can omit the checksums, which Python's reader needs
            return False


def read_step(path: Path) -> int | None:
    """Return Lightning's ``global_step`` in a file of ``torch.save()``; None if its start does not have it."""
    with path.open("rb", buffering=0) as file:
        start = file.read(_START_SIZE)

    found = _STEP.search(start) if start.startswith(_ZIP_START) else None
    return None if found is None else int.from_bytes(b"".join(found.groups(b"")), "little")


def _lacks_end_of_archive(file: BinaryIO, size: int) -> bool:
    start = file.read(len(_ZIP_START))
    has_only_zeros = not any(start)  # a power loss can leave zeros in the place of data
    if not has_only_zeros and not _ZIP_START.startswith(start):
        return False
    if size < _ZIP_END_SIZE:
        return True

    file.seek(size - _ZIP_END_SIZE)
    return file.read(len(_ZIP_END)) != _ZIP_END


def _lacks_tensors(file: BinaryIO, size: int) -> bool:
    header_size = int.from_bytes(file.read(_SAFETENSORS_PREFIX_SIZE), "little")
    if header_size > _LARGEST_SAFETENSORS_HEADER:  # another format, such as an encrypted file
        return False

    data_size = size - _SAFETENSORS_PREFIX_SIZE - header_size
    try:
        header = json.loads(file.read(header_size))
    except ValueError:
        return True

    try:
        ends = [tensor["data_offsets"][1] for name, tensor in header.items() if name != "__metadata__"]
        return bool(data_size < max(ends, default=0))
    except AttributeError, LookupError, TypeError:  # another format
        return False
