"""What ``make`` offers, and what a release waits for."""

from __future__ import annotations

import fnmatch
import re
import shlex
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest
import yaml

from scripts.project_files import project_files

ROOT = Path(__file__).parents[2]


def test_a_release_is_published_only_after_the_slow_tests():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    assert "slow-tests" in jobs["publish"]["needs"]
    assert jobs["slow-tests"]["strategy"]["matrix"]["verb"] == ["test-all", "test-release"]
    assert "make ${{ matrix.verb }} " in jobs["slow-tests"]["steps"][-1]["run"]


def test_a_pull_request_runs_the_slow_tests_as_root():
    job = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())["jobs"]["slow-tests"]
    assert job["if"] == "github.event_name == 'pull_request'"
    assert re.match("sudo .* make test-all ", job["steps"][-1]["run"])


FIRST_ON_NODE_24 = {
    "checkout": 5,
    "deploy-pages": 5,
    "download-artifact": 7,
    "setup-python": 6,
    "upload-artifact": 6,
    "upload-pages-artifact": 5,
}
"""The first major version of each action that does not need Node 20."""


@pytest.mark.parametrize("workflow", sorted(ROOT.glob(".github/workflows/*.yml")), ids=lambda path: path.name)
def test_a_workflow_needs_nothing_that_github_has_removed(workflow: Path):
    text = workflow.read_text()
    assert set(re.findall(r"runs-on: (ubuntu\S+)", text)) == {"ubuntu-24.04"}, "later images have no conda"
    for action, major in re.findall(r"uses: actions/(\S+)@v(\d+)", text):
        assert int(major) >= FIRST_ON_NODE_24[action], action


def plan(target: str, *variables: str) -> str:
    """Return the commands that a target would run."""
    return subprocess.check_output(["make", "--dry-run", target, *variables], cwd=ROOT, text=True)


@pytest.mark.parametrize(
    ("marks", "targets"),
    [
        (set(), ["test"]),
        ({"slow"}, ["test-all"]),
        ({"alone"}, ["test-release"]),
        ({"slow", "alone"}, ["test-release"]),
        ({"before_release"}, ["test-release"]),
        ({"slow", "before_release"}, ["test-release"]),
        ({"alone", "before_release"}, ["test-release"]),
        ({"before_release", "exhaustive"}, []),
        ({"slow", "chaos"}, []),
    ],
)
def test_a_test_runs_in_one_tier(marks, targets):
    def selects(target: str) -> bool:
        commands = re.findall(r"^\S+/bin/python -m pytest (.*)", plan(target), flags=re.MULTILINE)
        expressions = [words[words.index("-m") + 1] for words in map(shlex.split, commands)]
        return any(eval(expression, {}, defaultdict(bool, dict.fromkeys(marks, True))) for expression in expressions)

    assert [target for target in ("test", "test-all", "test-release") if selects(target)] == targets


@pytest.mark.parametrize("step", ["mkdocs build", "mypy --platform darwin", "requirements/programs.txt"])
def test_a_costly_step_runs_only_before_a_release(step):
    assert [target for target in ("test", "test-all", "test-release") if step in plan(target)] == ["test-release"]


@pytest.mark.parametrize("target", ["test-all", "test-release", "test-compat", "test-torch", "test-nccl", "bench"])
def test_a_target_with_jobs_installs_the_wheels_once_and_then_uses_them(target):
    def pythons_in(commands: str) -> set[str]:
        lines = [line for line in commands.splitlines() if "not slow" not in line]  # quick tests stay editable
        return set(re.findall(r"(\S+) -m (?:pytest|benchmarks|tests\.jobs)", "\n".join(lines)))

    before, after = plan(target).split("scripts/wheel_venv.sh")

    assert pythons_in(before) == set()
    assert pythons_in(after) == {"build/wheel-venv/bin/python"}


FLAKY = """
import itertools, pytest

runs = itertools.count(1)

@pytest.fixture
def run():
    return next(runs)

@pytest.mark.parametrize("api", ["v2", "v3"])
def test_race(api, run):
    assert run != 15
"""


def test_steady_repeats_a_chosen_test_50_times_with_new_fixtures(tmp_path):
    (tmp_path / "test_flaky.py").write_text(FLAKY)
    planned = plan("steady", f"TESTS='{tmp_path}/test_flaky.py::test_race[v2]'", "ARGS=")
    (arguments,) = re.findall(r" -m pytest (.*)", planned)

    command = [sys.executable, "-m", "pytest", *shlex.split(arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "1 failed, 49 passed" in done.stdout


ON_A_RUNNER = {"needs_git", "needs_ipv6", "needs_torch", "needs_etcd_server", "needs_redis_server"}
"""What each job of tests.yml has, also those without root."""


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.parametrize(("target", "more"), [("test-compat", {"needs_history"}), ("test-torch", set())])
def test_a_target_of_a_workflow_brings_what_its_tests_need(target, more, pytestconfig):
    """The other targets run the tests of `make test`, which ``.ci/run`` starts without root in a new copy."""
    before = re.search(rf"^{target}:(.*?)#", (ROOT / "Makefile").read_text(), flags=re.MULTILINE)[1].split()
    needs = {*re.findall(r"^needs_\w+", "\n".join(pytestconfig.getini("markers")), flags=re.MULTILINE)}
    lacking = needs - ON_A_RUNNER - more - {f"needs_{name}" for name in before}

    words = shlex.split(plan(target).replace("\\\n", " ").rpartition(" -m pytest ")[2])
    words[words.index("-m") + 1] += f" and ({' or '.join(lacking)})"
    listing = [sys.executable, "-m", "pytest", *words, "--require-needs", "--collect-only", "-q"]
    assert subprocess.call(listing, cwd=ROOT) == pytest.ExitCode.NO_TESTS_COLLECTED


def test_pytest_enters_each_folder_of_tests(pytestconfig):
    folders = {part for name in project_files() if "/test_" in name for part in Path(name).parent.parts}
    assert not [name for pattern in pytestconfig.getini("norecursedirs") for name in fnmatch.filter(folders, pattern)]


CASES = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("store", [pytest.param("old", marks=pytest.mark.exhaustive), "redis", "etcd"])
def test_job(store): ...

@pytest.mark.slow
def test_job_without_cases(): ...

@pytest.mark.parametrize("store", ["redis", "etcd"])
def test_quick(store): ...
"""
HOOK = """
from tests.tiers import keep_only_first_case_in_ci

def pytest_itemcollected(item):
    keep_only_first_case_in_ci(item)
"""


def test_only_the_later_slow_cases_of_a_job_wait_for_a_release(tmp_path):
    (tmp_path / "test_cases.py").write_text(CASES)
    (tmp_path / "conftest.py").write_text(HOOK)
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "before_release", tmp_path]

    listing = subprocess.check_output(command, cwd=ROOT, text=True)

    assert re.findall(r"^\S*test_cases.py::(\S+)$", listing, flags=re.MULTILINE) == ["test_job[etcd]"]
