"""Lists the files of the project, also in a download without ``.git``. As a program, it ends each name with a NUL."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def ask_git(*words: str, root: Path = ROOT) -> str:
    """Return git's answer, or "" if it has none. A repository around ``root`` belongs to another project."""
    if not (root / ".git").exists() or not shutil.which("git"):
        return ""
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, timeout=60, check=False)
    return "" if done.returncode else os.fsdecode(done.stdout)


def project_files(root: Path = ROOT) -> list[str]:
    """Return the tracked files. Without git, return all but the folders in ``.gitignore`` and virtual environments."""
    if tracked := ask_git("ls-files", "-z", root=root):
        return tracked.split("\0")[:-1]
    ignored = [".git", *(line.rstrip("/") for line in (root / ".gitignore").read_text().splitlines())]

    def walk(folder: Path) -> Iterator[str]:
        for path in folder.iterdir():
            name = path.relative_to(root).as_posix()
            if any(fnmatch(f"/{name}" if "/" in pattern else path.name, pattern) for pattern in ignored):
                continue
            if path.is_symlink() or not path.is_dir():
                yield name
            elif not (path / "pyvenv.cfg").exists():
                yield from walk(path)

    return sorted(walk(root))


if __name__ == "__main__":
    sys.stdout.writelines(f"{name}\0" for name in project_files())
