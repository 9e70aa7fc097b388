"""Where pip takes the plugin of an extra from. It gets no index, so it cannot take a stranger's package."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import zipfile

import pytest

from tests.compat.releases import make_plain_environment
from tests.dist.outside import ROOT, run
from tests.dist.test_built_in import copy_tree
from tests.repo.test_texts import PLUGINS, project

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


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("words", "gets_folder"),
    [
        (".[redis]", True),
        ("/rdzv-redis/rdzv-redis-2/clone[redis]", True),
        (".[redis] -e plugins/rdzv_etcd", True),
        ("-r extra.txt", True),
        (".[redis] -e plugins/rdzv_redis/", False),
        (".[redis] ./link", False),
        (".[redis] ./plugins/rdzv_redis[server]", False),
        (".[redis] dist/rdzv_redis-0.1.0-py3-none-any.whl", False),
        (".[redis] 'rdzv-redis @ git+URL'", False),
        (".[redis] git+URL#subdirectory=plugins/rdzv_redis", False),
        (".[redis] --requirement=outer.txt", False),
        ("./another-project", False),
    ],
)
def test_a_plugin_gets_its_folder_unless_the_user_gives_another_source(tmp_path, words, gets_folder):
    line = 'Requires-Dist: rdzv-redis{}; extra == "redis"\n'
    (tmp_path / "METADATA").write_text(line.format("==0.1.*"))
    (tmp_path / "extra.txt").write_text(".[redis]  # brings rdzv-redis\n")
    (tmp_path / "outer.txt").write_text("-r inner.txt\n")
    (tmp_path / "inner.txt").write_text("-e plugins/rdzv_redis\n")
    (tmp_path / "link").symlink_to("plugins/rdzv_redis")
    (tmp_path / "ask.py").write_text(ASK_BACKEND)
    run("sh", "-ec", '"$0" -S ask.py; true', sys.executable, *shlex.split(words), cwd=tmp_path)
    source = f" @ {(ROOT / 'plugins/rdzv_redis').resolve().as_uri()} " if gets_folder else "==0.1.*"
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


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
def test_each_extra_comes_from_the_download(pip):
    assert set(planned(pip, f".[{','.join(project(ROOT)['optional-dependencies'])}]")) == {"rdzv_core", *PLUGINS}


@pytest.mark.slow
def test_the_wheel_that_pip_builds_has_no_path(pip, tmp_path):
    pip("wheel", *OFFLINE, "--no-deps", f"--wheel-dir={tmp_path}", ".[redis]")
    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        (text,) = (wheel.read(name).decode() for name in wheel.namelist() if name.endswith("/METADATA"))
    assert set(re.findall(r"Requires-Dist: rdzv-\w+(..)", text)) == {"=="}


@pytest.mark.exhaustive
def test_an_editable_plugin_stays(pip):
    assert "rdzv_redis" in planned(pip, "-e", ".[redis]")
    assert planned(pip, ".[redis]", "-e", "plugins/rdzv_redis")["rdzv_redis"]["dir_info"] == {"editable": True}
    pip("install", *OFFLINE, "-e", ".[redis]", "-e", "plugins/rdzv_redis")
    assert "rdzv_redis" not in planned(pip, "-e", ".[redis]")


@pytest.mark.exhaustive
def test_no_plugin_comes_from_a_folder_that_pip_deletes(pip, tmp_path):
    subprocess.run(["tar", "-cf", "main.tar", "a download"], cwd=tmp_path, check=True)
    with pytest.raises(AssertionError, match="No matching distribution found for rdzv-redis"):
        planned(pip, f"rdzv-core[redis] @ {tmp_path.as_uri()}/main.tar")
