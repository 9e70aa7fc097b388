"""The commands of the README, in their order, in a fresh clone and a new environment that has only pip and torch."""

from __future__ import annotations

import shutil
import sys
from contextlib import closing

import pytest
from rdzv_redis import RedisServer

from scripts.clean_start import proxies_for_installs
from tests.dist.outside import ROOT, lend_torch, run
from tests.docs.guides.reader import Reader, blocks


def test_the_commands_that_are_not_typed_here_have_their_own_tests():
    """``tests/docs/demo`` runs the demo."""
    others = "".join(block.text for block in blocks("README.md") if block.language == "console" and not block.title)
    assert others == "$ make demo TORCH=yes\n$ make test\n"


@pytest.mark.before_release
@pytest.mark.needs_history
@pytest.mark.needs_torch
@pytest.mark.timeout(900)
def test_each_command_runs_as_printed(tmp_path, torch_alone, monkeypatch):
    """Only the server's address is replaced."""
    for name, value in proxies_for_installs().items():
        monkeypatch.setenv(name, value)
    python = tmp_path / "venv" / "bin" / "python"
    run(sys.executable, "-m", "venv", python.parents[1])
    lend_torch(python, torch_alone)
    python.with_name("torchrun").write_text(f"#!{python}\nfrom torch.distributed.run import main\nmain()\n")
    python.with_name("torchrun").chmod(0o755)

    with RedisServer() as server, closing(Reader(tmp_path)) as reader:
        shutil.rmtree(reader.folder)
        run("git", "clone", ROOT, reader.folder)
        text = "".join(block.text for block in blocks("README.md") if block.title)
        text = text.replace("redis.example:6379", server.endpoint)
        for node in ("first", "second"):
            reader.play(node, f"$ . {python.parent}/activate; export CUDA_VISIBLE_DEVICES= TMPDIR={tmp_path}")
        for command in text.split("$ ")[1:]:
            nodes = ("first", "second") if "--nnodes=2" in command else ("first",)
            for typed in (f"$ {command}", "$ echo status=$?\nstatus=0"):
                for node in nodes:
                    reader.play(node, typed)
    assert (reader.folder / "checkpoint.pt").exists()
    assert (reader.folder / "rdzv-mystore" / "pyproject.toml").exists()
