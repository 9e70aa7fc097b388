"""The backend that ``rdzv new-backend`` writes, and that docs/extending/write-a-backend.md shows.

tests/dist installs it into a fresh environment, and runs a job.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from rdzv_testing.conformance import Power

from rdzv_core import RendezvousConnectionError, RendezvousParameters
from rdzv_core.command import main
from rdzv_core.endpoint import Endpoint, parse_endpoint
from rdzv_core.options import OptionError
from rdzv_engine.runtime.localhost import own_address

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "docs/extending/write-a-backend.md").read_text()


def run(project: Path, *command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *command],
        cwd=project,
        env={"PYTHONPATH": f"{project}:{ROOT}", "PATH": ""},
        capture_output=True,
        text=True,
        timeout=100,
    )


@pytest.fixture(params=[1, 2])
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    assert main(["new-backend", "my-store", str(tmp_path / "new"), f"--level={request.param}"]) == 0
    return tmp_path / "new"


@pytest.fixture
def module(project: Path) -> dict[str, Any]:
    """What the backend's module defines."""
    namespace: dict[str, Any] = {"__name__": "rdzv_my_store"}
    exec(compile((project / "rdzv_my_store.py").read_text(), "rdzv_my_store.py", "exec"), namespace)
    return namespace


def asked(endpoint: object, run_id: str = "job-7", **options: Any) -> RendezvousParameters:
    return RendezvousParameters("my-store", str(endpoint), run_id, 1, 1, **options)


def install(project: Path) -> None:
    pip = ["-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-index", "--no-deps"]
    done = run(project, *pip, "--no-build-isolation", "--target", ".", ".")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.before_release
@pytest.mark.parametrize("project", [1, 2], indirect=True)
def test_it_keeps_every_law(project: Path):
    install(project)
    done = run(project, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--tb=short", "-k", "TestMyStore")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.before_release
def test_the_command_of_the_guide_finds_it_by_its_url(project: Path):
    install(project)
    (typed,) = re.findall(r"^\$ rdzv (show .*)", GUIDE, flags=re.MULTILINE)
    typed = typed.replace("mystore:///dev/shm", f"my-store://{project}")
    done = run(project, "-c", "from rdzv_core.command import main; main()", *typed.split())
    assert "No node has joined a run of this name" in done.stdout + done.stderr
    assert (project / "rdzv.db").exists()


def test_the_url_of_the_backend_is_an_endpoint(module: dict[str, Any], tmp_path: Path):
    assert module["create_handler"](asked(f"my-store://{tmp_path}/rdzv.db")).endpoint.path == f"{tmp_path}/rdzv.db"
    (call,) = re.findall(r"`rdzv_core\.endpoint\.(parse_endpoint\(.*?\))`", GUIDE)
    for text in ("mystore://db.example", "db.example"):
        endpoint = eval(call, {"parse_endpoint": parse_endpoint, "params": asked(text)})
        assert [(address.host, address.port) for address in endpoint.addresses] == [("db.example", 7000)]


def test_all_names_are_replaced(project: Path):
    assert not [path.name for path in project.iterdir() if re.search("[Mm]ystore", path.name + path.read_text())]


@pytest.mark.parametrize("endpoint", ["", ":memory:", "rdzv.db"])
def test_it_refuses_what_is_no_shared_file(module: dict[str, Any], endpoint: str):
    with pytest.raises(ValueError, match=f"^The endpoint '{endpoint}' must be a file path that begins with '/'.$"):
        module["create_handler"](asked(endpoint))


def test_a_file_of_another_program_is_a_permanent_error(module: dict[str, Any], tmp_path: Path):
    (tmp_path / "notes").write_text("This is a text. " * 100)
    with pytest.raises(RendezvousConnectionError, match="file is not a database") as caught:
        module["MyStoreBackend"](str(tmp_path / "notes"), "job-7").get_state()
    assert (caught.value.permanent, caught.value.maybe_applied) == (True, False)


def test_its_option_is_read_and_others_are_refused(
    module: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    create, plain = module["create_handler"], module["MyStoreBackend"]
    made: list[float] = []
    monkeypatch.setitem(module, "MyStoreBackend", lambda *args: made.append(args[2]) or plain(*args))

    create(asked(tmp_path / "rdzv.db", lock_timeout="1", join_timeout="5m"))
    monkeypatch.setenv("RDZV_LOCK_TIMEOUT", "0.5")
    create(asked(tmp_path / "rdzv.db"))
    assert made == [1.0, 0.5]

    with pytest.raises(OptionError, match=r"'5 min' is not a duration in seconds above 0 and at most [14]"):
        create(asked(tmp_path / "rdzv.db", lock_timeout="5 min"))
    with pytest.raises(OptionError, match="Did you mean 'lock_timeout'"):
        create(asked(tmp_path / "rdzv.db", lock_timeuot="1"))


def test_what_the_guide_says_of_the_endpoint(module: dict[str, Any], tmp_path: Path):
    file = module["create_handler"](asked(tmp_path / "rdzv.db")).endpoint
    assert file == Endpoint(scheme="unix", path=str(tmp_path / "rdzv.db"))
    here = [parse_endpoint(text, default_port=7000) for text in ("localhost", "127.0.0.1", "::1")]
    assert all(where.is_loopback for where in (file, *here))
    assert not parse_endpoint("db.example", default_port=7000).is_loopback
    assert own_address(file, shared=True) == own_address(here[1], shared=True) == "127.0.0.1"


@pytest.mark.parametrize("power", Power)
def test_the_guide_tells_of_each_power(power: Power):
    assert f"(`{power.name}`)" in GUIDE


# --- the command


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("My_Store", "must consist of lower-case letters, digits and single hyphens"),
        ("../store", "must consist of lower-case letters"),
        ("redis", "is taken by a backend"),
        ("static", "is taken by a backend"),
        ("core", "or by the installed package rdzv_core"),
    ],
)
def test_a_name_that_cannot_be_used_is_refused(
    name: str, said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    assert main(["new-backend", name, str(tmp_path / "new")]) == 1
    assert said in capsys.readouterr().err
    assert not (tmp_path / "new").exists()


def test_a_name_may_contain_that_of_the_template(tmp_path: Path):
    assert main(["new-backend", "mystore2", str(tmp_path)]) == 0
    assert 'mystore2 = "rdzv_mystore2:create_handler"' in (tmp_path / "pyproject.toml").read_text()
    assert (tmp_path / "rdzv_mystore2.py").exists()


def test_a_folder_that_cannot_be_made_is_an_error_with_a_sentence(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (tmp_path / "file").touch()
    assert main(["new-backend", "my-store", str(tmp_path / "file")]) == 1
    assert f"Cannot write to the folder {tmp_path}/file" in capsys.readouterr().err


def test_nothing_is_overwritten(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (tmp_path / "pyproject.toml").write_text("mine")
    assert main(["new-backend", "my-store", str(tmp_path)]) == 1
    assert f"The file {tmp_path}/pyproject.toml exists, so nothing was written" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["pyproject.toml"]


def test_a_backend_in_the_clone_gets_neither_our_pytest_settings_nor_our_conftest(tmp_path: Path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "conftest.py").write_text("raise SystemExit('This is the conftest of the clone.')")
    project = tmp_path / "rdzv-mystore"
    assert main(["new-backend", "mystore", str(project)]) == 0

    done = run(project, "-m", "pytest", "--collect-only")
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"rootdir: {project}\n" in done.stdout
