"""Runs programs as a user would: outside this tree and its environment."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from scripts.clean_start import proxies_for_installs

ROOT = Path(__file__).parents[2]
REPOSITORY = "https://git.example/owner/rdzv-core"


def run(*command: str | Path, cwd: Path = ROOT, **more: str) -> str:
    """Run a program that sees neither this tree nor its environment; its output."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    outside = [folder for folder in os.get_exec_path() if not Path(folder).is_relative_to(ROOT)]
    environment |= {"PATH": os.pathsep.join(outside)} | proxies_for_installs() | more
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, timeout=500, cwd=cwd, env=environment)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done.stdout


def lend_torch(python: Path, torch_alone: Path) -> Path:
    """As on a cluster: the machine's own torch is there before anything of ours. Returns the file that says so."""
    link = next(python.parents[1].glob("lib/*/site-packages")) / "torch-of-the-machine.pth"
    link.write_text(f"{torch_alone}\n")
    return link
