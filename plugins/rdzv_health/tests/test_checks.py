"""The checks of one node, as the hook runs them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
from pathlib import Path

import pytest
from rdzv_health.gpus import _is_foreign
from rdzv_health.hooks import rdzv_before_join, rdzv_node_attributes
from rdzv_health.options import read_health_options, size_of

from rdzv_core.command import main
from rdzv_core.options import OptionError

WELL = {"recovery": 0, "ecc": [0], "rows": [3, 1, 0, 0], "links": [1, 1], "pids": [os.getpid()]}


@pytest.fixture
def check(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rdzv_health.hooks._was_fit", threading.Event())

    def run(**options: object) -> str | None:
        for name, value in {"timeout": 100, "retry_timeout": 0, **options}.items():
            monkeypatch.setenv(f"RDZV_HEALTH_{name.upper()}", str(value))
        return rdzv_before_join(read_health_options())

    return run


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("nvml")))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return lambda gpus: monkeypatch.setenv("TEST_GPUS", json.dumps(gpus))


def test_without_options_nothing_is_started(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.delattr("rdzv_health.checks._Check")
    monkeypatch.setattr("rdzv_health.hooks.FABRIC_DEVICES", tmp_path / "none")
    options = read_health_options()
    assert (rdzv_before_join(options), rdzv_node_attributes(options)) == (None, {})


def test_a_fit_node_may_join(check, tmp_path: Path):
    assert check(command="true", memory="1MB", shm="1 kB", disk='"1MiB"', folders=f"{tmp_path}: ~:") is None


def test_all_faults_are_named(check, tmp_path: Path):
    command = "echo first; echo ib0 is down >&2; echo; exit 3"
    reason = check(
        command=command, memory="999TiB", shm="999T", disk="9999T", disk_path=tmp_path, folders=tmp_path / "gone"
    )
    assert reason.startswith("it is unhealthy (command: ib0 is down; memory: ")
    for part in ("available, 1,022,976.00 GiB needed", "free in /dev/shm", f"free in {tmp_path}", "gone (No such file"):
        assert part in reason


def test_a_folder_that_comes_back_keeps_no_node_out(check, tmp_path: Path, monkeypatch):
    monkeypatch.setattr("rdzv_health.checks.Backoff.next", lambda _: (tmp_path / "data").mkdir() or 0)
    assert check(folders=tmp_path / "data", command=f"mkdir {tmp_path}/runs-once", retry_timeout=100) is None
    assert "No such file" in check(folders=tmp_path / "never", command="true", retry_timeout=0.001)


@pytest.mark.parametrize(("status", "was_fit", "joins"), [(1, False, False), (75, False, True), (1, True, True)])
def test_which_failures_of_a_command_may_pass(check, tmp_path: Path, status: int, was_fit: bool, joins: bool):
    if was_fit:
        check(command="true")
    assert (check(command=f"if mkdir {tmp_path}/once; then exit {status}; fi", retry_timeout=100) is None) == joins


@pytest.mark.parametrize("command", ["sleep 999", "yes", "trap '' TERM; sleep 999 | cat"])
def test_a_command_without_an_end_has_failed(check, command: str):
    assert check(command=command, timeout=0.2) == "it is unhealthy (command: no answer within 0.2 s)"


@pytest.mark.parametrize(("text", "size"), [("1G", 10**9), ("1.5 GiB", 3 * 2**29), ("8Mi", 2**23), ("2kb", 2000)])
def test_sizes(text: str, size: int):
    assert size_of({"name": text}, "name") == size


def test_a_size_needs_a_unit(check):
    with pytest.raises(OptionError, match="'health_shm': '8' is not a size with a unit, such as"):
        check(shm=8)


@pytest.mark.parametrize(
    ("gpus", "fault"),
    [
        ([WELL, WELL], None),
        ([{}, {}], None),
        ([WELL], "1 of 2 GPUs are there"),
        ([WELL, {"lost": True}], "GPU 1 does not answer (GPU is lost), 1 of 2 GPUs are there"),
        ([WELL, {**WELL, "ecc": [2]}], "GPU 1 has uncorrectable memory errors (2)"),
        ([WELL, {**WELL, "rows": [0, 1, 1, 0]}], "GPU 1 needs a reset to remap a row of its memory"),
        ([WELL, {**WELL, "rows": [0, 1, 0, 1]}], "GPU 1 has failed to remap a row of its memory"),
        ([WELL, {**WELL, "recovery": 1}], "GPU 1 needs a reset according to its driver"),
        ([WELL, {**WELL, "recovery": 2}], "GPU 1 needs a reboot according to its driver"),
        ([WELL, {**WELL, "recovery": 6}], "GPU 1 needs a reset of its bus according to its driver"),
        ([WELL, {**WELL, "recovery": 7}], "GPU 1 needs a reboot according to its driver"),
        ([{"recovery": action} for action in (3, 4, 5, 99)], None),
        ([{"old driver": True}, {}], None),
        ([{**WELL, "links": [0, 1]}, WELL], "GPU 0 has 1 of 2 NVLinks"),
        ([WELL, {**WELL, "pids": [2**30]}], None),
        ([WELL, WELL, {}, {"links": [0, 0]}, {"links": [1]}], None),
        ([{**WELL, "switch": True}, {"links": [0, 0]}, {}], "GPU 1 has 0 of 2 NVLinks"),
        ([{}, {"fabric": ["00" * 16, 0, 2, 0]}], "GPU 1 waits for its fabric: is nvidia-fabricmanager running?"),
        ([{}, {"fabric": ["00" * 16, 0, 3, 10]}], "GPU 1 could not join its fabric (NVML error 10)"),
        (None, "NVIDIA's driver does not answer (Driver Not Loaded)"),
    ],
)
def test_gpus(check, install, gpus: list | None, fault: str | None):
    install(gpus)
    assert check(gpus=2) == (fault and f"it is unhealthy (GPUs: {fault})")


def test_links_that_all_gpus_lack(check, install):
    install([WELL, {}])
    assert check(gpus=1, nvlinks=18) == "it is unhealthy (GPUs: GPU 0 has 2 of 18 NVLinks)"


@pytest.mark.parametrize(
    ("name", "in_container", "is_foreign"),
    [("python", False, True), ("python", True, False), ("nvidia-cuda-mps-server", False, False)],
)
def test_a_process_of_another_user(monkeypatch, tmp_path: Path, name: str, in_container: bool, is_foreign: bool):
    (tmp_path / name).symlink_to(shutil.which("sh"))
    monkeypatch.setattr("rdzv_health.gpus._PID_NAMESPACE_OF_HOST", os.stat("/proc/self/ns/pid").st_ino + in_container)
    with subprocess.Popen(
        [tmp_path / name, "-c", "echo; read x"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as one:
        one.stdout.readline()
        assert not _is_foreign(one.pid)
        monkeypatch.setattr(os, "getuid", lambda: -1)
        assert _is_foreign(one.pid) == is_foreign


def test_a_driver_that_hangs_does_not_hang_the_check(check, install):
    install([{"hangs": True}])
    assert "GPUs: no answer within 1 s" in check(gpus=1, timeout=1)


@pytest.mark.parametrize("visible", ["1", "GPU-b"])
def test_gpus_of_other_jobs_are_not_checked(check, install, monkeypatch: pytest.MonkeyPatch, visible: str):
    install([{"ecc": [2], "uuid": "GPU-aa"}, {"uuid": "GPU-bb"}, {"lost": True}])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert check(gpus=1) is None


@pytest.mark.parametrize(
    ("gpu", "domain"),
    [
        ({"fabric": ["00ab" * 8, 7, 3, 0]}, "00ab" * 8 + ".7"),
        ({"fabric": ["ab" * 16, 7, 3, 0], "old driver": True}, "ab" * 16 + ".7"),
        ({"fabric": ["00" * 16, 0, 3, 0]}, None),
        ({}, None),
    ],
)
def test_the_fabric_is_the_domain(check, install, gpu: dict, domain: str | None):
    install([gpu])
    assert check(gpus=1) is None
    assert rdzv_node_attributes(read_health_options()).get("domain") == domain


def test_the_command_runs_the_same_checks(check, capsys: pytest.CaptureFixture[str]):
    assert main(["health"]) == 1
    assert "No check of this node is turned on" in capsys.readouterr().err

    assert check(command="echo all is well") is None
    assert main(["health"]) == 0
    assert capsys.readouterr().out == "ok       command: all is well\n"

    assert check(command="exit 3") is not None
    for line in (["health", "--json"], ["--json", "health"]):
        assert main(line) == 1
        assert [(row["level"], row["text"]) for row in json.loads(capsys.readouterr().out)] == [
            ("failure", "exit status 3")
        ]
