"""Tells a checkpoint from a log or a cache, by its name and its first bytes."""

from __future__ import annotations

import os
import re

_TENSOR_SUFFIX = r"\.(bin|ckpt|distcp|npz|pickle|pkl|pt|pth|safetensors)(\.|$)"
_LOG = r"\.(csv|err|json|jsonl|lock|log|md|out|png|pyc|txt|yaml)(\.|$)|^std(out|err)"
_CHECKPOINT_NAME = r"checkpoint|ckpt|distcp|snapshot|model|weights|optim|state|epoch|step|last|latest|best"
_CHECKPOINT_FOLDER = r"(checkpoint|ckpt|step|epoch|iter)\D?\d+$"
_STATE_KEY = rb"param_groups|state_dict|_parameters|\x09\0{0,3}_metadata|\.weight|\.bias"


def is_log(path: str) -> bool:
    """Whether the name rules out tensors."""
    return bool(re.search(_LOG, os.path.basename(path)))


def is_named_for_tensors(path: str) -> bool:
    """Whether the file has a suffix such as ``.pt``."""
    return bool(re.search(_TENSOR_SUFFIX, os.path.basename(path))) and not is_log(path)


def is_checkpoint(path: str) -> bool:
    """Whether an existing file is a checkpoint, or a part of one."""
    folder, name = path.lower().split(os.sep)[-2:]
    if re.search(_CHECKPOINT_FOLDER, folder) and name.endswith((".json", ".metadata")):
        return any(map(is_named_for_tensors, os.listdir(os.path.dirname(path))))
    with open(path, "rb") as file:
        head = file.read(64 * 1024)
    if not is_named_for_tensors(path) and not (head.startswith(b"PK") and b"data.pkl" in head):
        return False
    has_the_name = re.search(_CHECKPOINT_NAME, name) or re.search(_CHECKPOINT_FOLDER, folder)
    return bool(re.search(_STATE_KEY, head) or (has_the_name and "cache" not in folder + name))


def path_of(file: object, folder: int | None = None) -> str:
    """Return the absolute path of a name, which may be relative to a folder's descriptor. Empty if it is no name."""
    if not isinstance(file, (str, bytes, os.PathLike)):
        return ""
    base = "" if folder in (None, -1) else os.readlink(f"/proc/self/fd/{folder}")
    return os.path.abspath(os.path.join(base, os.fsdecode(file)))
