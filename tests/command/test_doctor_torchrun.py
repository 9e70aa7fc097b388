"""``rdzv doctor`` asks the torchrun on PATH whether it knows the backend."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from rdzv_command.doctor import torchrun
from rdzv_core.command import main
from tests.dist.conftest import torch_alone as torch_alone
from tests.dist.outside import lend_torch

pytestmark = pytest.mark.needs_torch

WORKS = f"{shlex.quote(sys.executable)} -m torch.distributed.run"


@pytest.fixture
def put_on_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Writes the only torchrun on PATH."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(torchrun, "TIMEOUT", 100.0)

    def put(text: str) -> None:
        (tmp_path / "torchrun").write_text(text)
        (tmp_path / "torchrun").chmod(0o755)

    return put


@pytest.mark.parametrize(("backend", "name"), [("folder", "folder"), ("c10d", "rdzv-c10d"), ("one-entry", "one-entry")])
def test_torchrun_of_the_same_python_is_checked_without_starting_it(put_on_path, backend, name):
    put_on_path(f"#!{sys.executable}\nfrom torch.distributed.run import main\n")
    (found,) = torchrun.check_torchrun(backend)
    assert found.level == "ok"
    assert found.text.endswith(f"knows --rdzv-backend={name}.")


@pytest.mark.parametrize("quote", ["", '"', "'"])
@pytest.mark.parametrize(("python", "is_ours"), [(sys.executable, True), (f"{sys.executable}3.99", False)])
def test_a_script_whose_shell_starts_python_is_recognised(put_on_path, tmp_path, quote, python, is_ours):
    """pip and uv write one if the path is long, or has a blank."""
    start = f"""#!/bin/sh\n'''exec' {quote}{python}{quote} "$0" "$@"\n' '''\n"""
    put_on_path(f"{start}from torch.distributed.run import main\n")
    assert torchrun._runs_in_this_python(str(tmp_path / "torchrun")) == is_ours


@pytest.mark.before_release
def test_wrapper_script_is_probed_regardless_of_pet_variables(put_on_path, monkeypatch):
    put_on_path(f'#!/bin/sh\nexec {WORKS} "$@"\n')
    monkeypatch.setenv("PET_STANDALONE", "1")
    assert [found.level for found in torchrun.check_torchrun("folder")] == ["ok"]
    assert [found.level for found in torchrun.check_torchrun("missing-there")] == ["failure"]


def test_backend_name_reserved_by_torch_gets_a_warning():
    (found,) = torchrun.check_torchrun("etcd")
    assert (found.level, found.advice) == ("warning", "Use --rdzv-backend=etcd-v3.")


@pytest.mark.before_release
def test_the_torchrun_of_another_python_fails_and_the_advice_works(put_on_path, tmp_path, torch_alone, capsys):
    venv.create(tmp_path / "image", symlinks=True)
    lend_torch(tmp_path / "image/bin/python", torch_alone)
    put_on_path(f"#!{tmp_path}/image/bin/python\nfrom torch.distributed.run import main\nmain()\n")
    assert main(["doctor", "--local-addr=127.0.0.1", f"--endpoint={tmp_path}/rdzv"]) == 1
    said = capsys.readouterr().out
    assert f"failure  torchrun    {tmp_path}/torchrun does not know --rdzv-backend=folder." in said
    assert said.endswith("Nodes can meet here, but not with this torchrun.\n")
    advised = shlex.split(said.partition("In place of torchrun, run: ")[2].partition("\n")[0])
    job = ["--rdzv-backend=folder", f"--rdzv-endpoint={tmp_path}/rdzv", "--rdzv-id=job", "--local-addr=127.0.0.1"]
    subprocess.run([*advised, *job, "--no-python", sys.executable, "-V"], check=True, timeout=100)


@pytest.mark.parametrize(
    ("script", "said"),
    [
        (None, "no torchrun on PATH"),
        ("#!/gone/python\n", "cannot be started"),
        ("#!/bin/sh\necho 'pyenv: torchrun: command not found' >&2; exit 127\n", "127, and said: pyenv"),
        ("#!/bin/sh\nexit 0\n", "exited with 0."),
    ],
)
def test_missing_or_broken_torchrun_gets_only_a_warning(put_on_path, tmp_path, capsys, script, said):
    if script:
        put_on_path(script)
    assert main(["doctor", "--json", "--local-addr=127.0.0.1", f"--endpoint={tmp_path}/rdzv"]) == 0
    (found,) = (found for found in json.loads(capsys.readouterr().out) if found["check"] == "torchrun")
    assert found["level"] == "warning"
    assert said in found["text"]
    assert found["advice"].endswith(WORKS)


def test_a_slow_torchrun_is_not_blamed_and_is_ended_with_its_children(put_on_path, tmp_path, monkeypatch):
    os.mkfifo(held := tmp_path / "held")
    reader = os.open(held, os.O_RDONLY | os.O_NONBLOCK)
    put_on_path(f"#!/bin/sh\n/bin/sleep 600 >{held} &\nwait\n")
    monkeypatch.setattr(torchrun, "TIMEOUT", 0.5)
    (found,) = torchrun.check_torchrun("folder")
    assert (found.level, found.text.rpartition(": ")[2]) == ("warning", "it did not answer within 0.5 s.")
    os.set_blocking(reader, True)
    with open(reader, "rb") as pipe:
        assert pipe.read() == b"", "the read ends when no process holds the pipe"


@pytest.mark.parametrize("has_torchrun", [False, True])
def test_a_torch_that_could_not_load_the_plugin_fails(put_on_path, monkeypatch, has_torchrun):
    from torch.distributed.elastic import rendezvous

    monkeypatch.delitem(rendezvous.rendezvous_handler_registry._registry, "folder")
    if has_torchrun:
        put_on_path(f"#!{sys.executable}\nfrom torch.distributed.run import main\n")
    (found,) = torchrun.check_torchrun("folder")
    assert found.level == "failure"
    assert "could not load the plugin" in found.text
    assert "Install the plugin again" in found.advice


def test_doctor_without_an_endpoint_checks_torchrun_and_still_fails(put_on_path, capsys):
    put_on_path(f"#!{sys.executable}\nfrom torch.distributed.run import main\n")
    assert main(["doctor"]) == 1
    said = capsys.readouterr()
    assert "knows --rdzv-backend=folder." in said.out
    assert "warning" not in said.out
    assert "No endpoint is set" in said.err
