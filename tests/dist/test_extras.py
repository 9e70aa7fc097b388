"""Where pip takes the plugin of an extra from. It gets no index, so it cannot take a stranger's package."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import zipfile

import pytest

from tests.compat.releases import make_plain_environment
from tests.dist.copies import copy_tree
from tests.dist.outside import ROOT, run
from tests.repo.metadata import PLUGINS, project

OFFLINE = ("--no-index", "--no-build-isolation")

ASK_BACKEND = f"""
import pathlib, sys, types
sys.modules["setuptools"] = types.ModuleType("setuptools")
fake = sys.modules["setuptools.build_meta"] = types.ModuleType("build_meta")
fake.prepare_metadata_for_build_wheel = lambda *_: "."
sys.path.append({str(ROOT / "plugins")!r})
import pip_extras
pip_extras.prepare_metadata_for_build_wheel(".")
"""


OUR_URL = (ROOT / "plugins/rdzv_redis").as_uri()
FILES = {
    "extra.txt": "clone[redis]  # and not plugins/rdzv_redis",
    "extra.pip": "clone[redis]",
    "plugin.pip": "\ufeff-e link\r\n",
    "nested/outer.txt": "-r inner",
    "nested/inner": '-e "plugins/rdzv_redis"',
    "constraints": "rdzv-redis @ git+URL",
    "pip.log": "Collecting rdzv-redis@ file:///clone/plugins/rdzv_redis",
    "fork/pyproject.toml": 'name = "rdzv-redis"',
    "core-only/pyproject.toml": 'dependencies = ["rdzv-core[redis] @ file:///clone", "rdzv-redis"]',
    "core-only/requirements.txt": "rdzv-redis @ git+URL",  # which the project does not read
    "same/pyproject.toml": f'optional-dependencies.dev = ["rdzv-redis[server] @ {OUR_URL}"]',
    "slash/pyproject.toml": f'dependencies = ["rdzv-redis @ {OUR_URL}/"]',
    "for-uv/pyproject.toml": 'tool.uv.sources.rdzv-redis = { path = "../clone/plugins/rdzv_redis" }',
    "both/pyproject.toml": 'dependencies = ["rdzv-core[redis] @ file:///clone", "rdzv-redis @ git+URL"]',
    "in a file/setup.py": 'setup(install_requires=open("needs/base.txt").read())',
    "in a file/needs/base.txt": "rdzv-core[redis] @ file:///clone\nrdzv-redis[speed]@git+URL",
    "pyproject.toml": 'dependency-groups.train = ["rdzv-core[redis] @ file:///clone", "rdzv-redis @ git+URL"]',
}
"""What lies in pip's working directory, beside the clone."""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("words", "gets_folder"),
    [
        ("clone[redis]", True),
        ("-e clone[redis] --force-reinstall", True),
        ("/rdzv-redis/rdzv-redis-2/clone[redis]", True),
        ("clone[redis] -e plugins/rdzv_etcd", True),
        ("clone[redis] rdzv-redis", True),
        ("clone[redis] --log pip.log", True),
        ("clone[redis] -r utf-16.txt", True),
        ("-r extra.txt", True),
        ("-r extra.pip", True),
        ("-r pipe", True),
        ("./core-only", True),
        ("./core-only[dev]", True),
        ("./same", True),
        ("clone[redis] ./for-uv", True),
        ("trainer-1-py3-none-any.whl", True),
        ("clone[redis] -e plugins/rdzv_redis/", False),
        ("clone[redis] ./link", False),
        ("clone[redis] --editable=fork", False),
        ("clone[redis] ./plugins/rdzv_redis[server]", False),
        ("clone[redis] dist/rdzv_redis-0.1.0-py3-none-any.whl", False),
        ("clone[redis] 'rdzv-redis @ git+URL'", False),
        ("clone[redis] git+URL#subdirectory=plugins/rdzv_redis", False),
        ("clone[redis] git+https://git.example/fork/rdzv-redis", False),
        ("clone[redis] git+URL#egg=rdzv-redis", False),
        ("clone[redis] --requirement=nested/outer.txt", False),
        ("clone[redis] -Ur plugin.pip", False),
        ("clone[redis] -cconstraints", False),
        ("./both", False),
        ("./slash", False),
        ("-e ./both[dev]", False),
        ("'./in a file' requests[socks]", False),
        ("file://localhostHERE/in%20a%20file", False),
        ("'./both ; os_name == \"posix\"'", False),
        ("'trainer[dev] @ file://HERE/both'", False),
        ("--group train", False),
    ],
)
def test_a_plugin_gets_its_folder_unless_the_user_gives_another_source(tmp_path, words, gets_folder):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
    (tmp_path / "utf-16.txt").write_text("numpy\n", "utf-16")
    (tmp_path / "clone").symlink_to(ROOT)
    (tmp_path / "link").symlink_to(ROOT / "plugins/rdzv_redis")
    os.mkfifo(tmp_path / "pipe")

    line = 'Requires-Dist: rdzv-redis{}; extra == "redis"\n'
    (tmp_path / "METADATA").write_text(line.format("==0.1.*"))
    (tmp_path / "ask.py").write_text(ASK_BACKEND)
    command = [word.replace("HERE", str(tmp_path)) for word in shlex.split(words)]
    run("sh", "-ec", '"$0" -S ask.py; true', sys.executable, *command, cwd=tmp_path)

    source = f" @ {OUR_URL} " if gets_folder else "==0.1.*"
    assert (tmp_path / "METADATA").read_text() == line.format(source)


@pytest.fixture(
    params=["of the tests", *(pytest.param(pip, marks=pytest.mark.exhaustive) for pip in ("pip==23.0", "pip"))]
)
def pip(request, tmp_path):
    """Runs pip in a download whose path has a blank."""
    copy_tree(tree := tmp_path / "a download")
    python, program = make_plain_environment(tmp_path), ["-m", "pip"]
    if request.param.startswith("pip"):
        run(sys.executable, "-m", "pip", "install", "--target", tmp_path / "other", request.param)
        program = [tmp_path / "other/pip/__pip-runner__.py"]
    return lambda *words: run(python, *program, *words, cwd=tree)


def planned(pip, *words: str) -> dict[str, dict]:
    report = json.loads(pip("install", *OFFLINE, "--dry-run", "--quiet", "--report=-", *words))
    return {one["metadata"]["name"].replace("-", "_"): one["download_info"] for one in report["install"]}


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
def test_each_extra_comes_from_the_download(pip):
    assert set(planned(pip, f".[{','.join(project(ROOT)['optional-dependencies'])}]")) == {"rdzv_core", *PLUGINS}


@pytest.mark.before_release
@pytest.mark.slow
def test_the_wheel_that_pip_builds_has_no_path(pip, tmp_path):
    pip("wheel", *OFFLINE, "--no-deps", f"--wheel-dir={tmp_path}", ".[redis]")
    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        (text,) = (wheel.read(name).decode() for name in wheel.namelist() if name.endswith("/METADATA"))
    assert set(re.findall(r"Requires-Dist: rdzv-\w+(..)", text)) == {"=="}


@pytest.mark.before_release
@pytest.mark.slow
def test_an_editable_core_takes_the_plugin_from_the_download_again(pip):
    pip("install", *OFFLINE, "--no-compile", "-e", ".[redis]")
    assert planned(pip, "--upgrade", "-e", ".[redis]")["rdzv_redis"]["url"].endswith("download/plugins/rdzv_redis")


@pytest.mark.exhaustive
def test_a_plugin_is_editable_if_the_command_says_so(pip):
    assert planned(pip, ".[redis]", "-e", "plugins/rdzv_redis")["rdzv_redis"]["dir_info"] == {"editable": True}


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.parametrize(
    "plugins",
    [
        pytest.param(["rdzv-redis @ URL/plugins/rdzv_redis"], id="its folder"),
        pytest.param(["rdzv-redis @ URL#subdirectory=plugins/rdzv_redis"], id="a subdirectory"),
        pytest.param([], id="only the core"),
    ],
)
@pytest.mark.parametrize("extra", ["[dev]", pytest.param("", marks=pytest.mark.exhaustive)])
def test_another_project_can_require_the_download_through_a_link(pip, plugins, extra, tmp_path):
    link, trainer = tmp_path / "link", tmp_path / "trainer"
    link.symlink_to("a download")
    dependencies = [line.replace("URL", link.as_uri()) for line in ("rdzv-core[redis] @ URL", *plugins)]
    trainer.mkdir()
    (trainer / "pyproject.toml").write_text(
        f'[project]\nname = "trainer"\nversion = "1"\ndependencies = {dependencies}\noptional-dependencies.dev = []'
    )
    assert planned(pip, f"{trainer}{extra}")["rdzv_redis"]["url"].startswith(link.as_uri())


@pytest.mark.exhaustive
def test_no_plugin_comes_from_a_folder_that_pip_deletes(pip, tmp_path):
    subprocess.run(["tar", "-cf", "main.tar", "a download"], cwd=tmp_path, check=True)
    with pytest.raises(AssertionError, match="No matching distribution found for rdzv-redis"):
        planned(pip, f"rdzv-core[redis] @ {tmp_path.as_uri()}/main.tar")
