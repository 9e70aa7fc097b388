"""Imitates a kill at each file operation of a save.

It copies the job's folder before each operation, and with each written file empty or cut in half. Such a *state* is
what a kill at that moment leaves.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import sys
import time
from pathlib import Path

import torch

RANDOM_PART = re.compile("[0-9a-f]{32}")
OUR_FILES = re.compile(r"whole|.*\.draft")
CHANGES = ("os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.symlink")


class Kills:
    """Creating it hooks this process for good. It copies nothing until a job sets :attr:`step`."""

    def __init__(self, work: Path, states: Path) -> None:
        self.work = work
        self.states = states
        self.step: int | None = None
        """The step that the job is in, if kills are wanted in that step."""
        self.is_slow_rank = False

        sys.addaudithook(self._audit)
        torch.save = self._cutting(torch.save)
        if "safetensors.torch" in sys.modules:
            module = sys.modules["safetensors.torch"]
            module.save_file = self._cutting(module.save_file)

    def _audit(self, event: str, arguments: tuple) -> None:
        if self.step is None:
            return

        if event in CHANGES:
            self._keep_state(f"before {event} {Path(arguments[0]).name}")
        elif event == "open" and self._is_write(*arguments):
            self._keep_state(f"before open {Path(arguments[0]).name}")
            self._keep_state(f"empty {Path(arguments[0]).name}", cut=arguments[0], share=0.0)

    def _is_write(self, path: object, _mode: str, flags: int) -> bool:
        if not isinstance(path, str | Path) or not flags & (os.O_WRONLY | os.O_RDWR):
            return False
        return self.work in Path(path).absolute().parents

    def _cutting(self, save):
        """These functions open their files in native code, which Python does not audit."""

        def wrapper(value, file, *args, **kwargs):
            if self.step is None or not isinstance(file, str | Path):
                return save(value, file, *args, **kwargs)

            if self.is_slow_rank:
                time.sleep(1)  # so rank 0 gets ahead. The verdicts hold for any order
            self._keep_state(f"before {Path(file).name}")
            result = save(value, file, *args, **kwargs)
            self._keep_state(f"half {Path(file).name}", cut=file, share=0.5)
            return result

        return wrapper

    def _keep_state(self, moment: str, cut: str | Path | None = None, share: float = 0.0) -> None:
        step = self.step
        self.step = None  # the copy has file operations too
        with (self.states.parent / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            copy = self.states / f"{len(os.listdir(self.states)):03} {step} {RANDOM_PART.sub('', moment)}"
            try:
                shutil.copytree(self.work, copy, symlinks=True)
                if cut:
                    with (copy / Path(cut).absolute().relative_to(self.work)).open("ab") as file:
                        file.truncate(int(file.tell() * share))
            except OSError:  # the other rank has changed the folder meanwhile
                shutil.rmtree(copy)
                copy.touch()  # keeps its number taken
        self.step = step


def signature(state: Path, *, with_our_files: bool = True) -> str:
    """Two states with the same signature restart alike."""
    paths = [path for path in state.rglob("*") if path.suffix not in (".csv", ".yaml")]
    if not with_our_files:
        paths = [path for path in paths if not OUR_FILES.fullmatch(path.name)]

    def name(path: Path) -> str:
        return RANDOM_PART.sub("", str(path.relative_to(state)))

    sizes = sorted((name(path), path.is_file() and path.stat().st_size) for path in paths)
    by_time = sorted((path.lstat().st_mtime, name(path)) for path in paths if path.suffix == ".ckpt")
    return repr((sizes, [file for _, file in by_time]))
