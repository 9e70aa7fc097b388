"""Tells a checkpoint from a log or a cache, by its name and its first bytes."""

from __future__ import annotations

import os
import re
from functools import cache

_TENSOR_SUFFIX = r"\.(bin|ckpt|distcp|npz|pickle|pkl|pt|pth|safetensors)(\.|$)"
_LOG = r"\.(csv|err|json|jsonl|lock|log|md|out|png|pyc|txt|yaml)(\.|$)|^std(out|err)"
_NO_PART = r"\.(csv|err|jsonl|lock|out|pid|png|pyc)(\.|$)|^std(out|err)|(\b|_)logs?(\b|_)|cache"
_POINTER = r"latest|last|newest|best|checkpoint"
_CHECKPOINT_NAME = r"checkpoint|ckpt|distcp|snapshot|model|weights|optim|state|epoch|step|last|latest|best"
_CHECKPOINT_FOLDER = r"(checkpoint|ckpt|step|epoch|iter)\D?\d+$"
_STATE_KEY = rb"param_groups|state_dict|_parameters|\x09\0{0,3}_metadata|\.weight|\.bias"


def is_log(path: str) -> bool:
    """Whether the name rules out tensors."""
    return bool(re.search(_LOG, os.path.basename(path)))


def is_named_for_tensors(path: str) -> bool:
    """Whether the file has a suffix such as ``.pt``."""
    return bool(re.search(_TENSOR_SUFFIX, os.path.basename(path))) and not is_log(path)


def is_checkpoint(path: str, before: float, project: str = "") -> bool:
    """Whether a file or a link is part of a checkpoint from before this time, or points to one.

    The folder ``project`` is no checkpoint, even if it holds weights.
    """
    folder, name = os.path.split(path)
    if os.path.isdir(path) and not os.path.islink(path):
        return False
    if _has_weights(path, before) or _has_weights(os.path.realpath(path), before):
        return True
    if not os.path.isfile(path) or re.search(_NO_PART, name):
        return False
    if 0 < os.path.getsize(path) < 256:
        with open(path, errors="replace") as file:
            target = file.read().strip()
        if target and _has_weights(os.path.join(folder, target), before):
            return True
        if re.search(_POINTER, name):
            return folder != project or _has_weights(folder, before)
    return folder != project and _has_weights(folder, before)


@cache
def _has_weights(path: str, before: float) -> bool:
    """Whether this is an old file with a model's or an optimizer's state, or a folder with such a file."""
    files = [one.path for one in os.scandir(path)] if os.path.isdir(path) else [path]
    readable = (one for one in files if os.path.isfile(one) and os.access(one, os.R_OK))
    return any(os.stat(one).st_mtime_ns < before and _is_state(one) for one in readable)


def _is_state(path: str) -> bool:
    folder, name = path.lower().split(os.sep)[-2:]
    with open(path, "rb") as file:
        head = file.read(64 * 1024)
    if not is_named_for_tensors(path) and not (head.startswith(b"PK") and b"data.pkl" in head):
        return False
    has_the_name = re.search(_CHECKPOINT_NAME, name) or re.search(_CHECKPOINT_FOLDER, folder)
    return bool(re.search(_STATE_KEY, head) or (head and has_the_name and "cache" not in folder + name))


def path_of(file: object, folder: int | None = None) -> str:
    """Return the absolute path of a name, which may be relative to a folder's descriptor. Empty if it is no name."""
    if not isinstance(file, (str, bytes, os.PathLike)):
        return ""
    base = "" if folder in (None, -1) else os.readlink(f"/proc/self/fd/{folder}")
    return os.path.abspath(os.path.join(base, os.fsdecode(file)))
