"""Programs that were written for an earlier release run with today's code."""

from __future__ import annotations

import ast
import json
import re
import sys
from importlib import import_module
from inspect import Parameter, Signature
from pathlib import Path

import pytest
from rdzv_testing.compat import RENAMED_LAWS

from tests.compat.releases import FIRST, LATEST, MARKS, RELEASES, run
from tests.gained import gained_by
from tests.tiers import before_release

pytestmark = MARKS

EACH_RELEASE = [*map(before_release, RELEASES[:-1]), LATEST]
"""To install a release takes most of a test's time."""
DESCRIBE = Path(__file__).with_name("describe.py")
PYTEST = (sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider")
NOT_PROMISED = re.compile(
    r"""
    :(Dynamic|Etcd)RendezvousHandler$  # its constructor takes private parts; programs call from_backend
    | entry:(?!create_handler_for_torchrun)  # the only documented name of a module without __all__
    | events:\w+\.template$  # the text of a log line
    | conformance:\w+\.(open_backend|fails_without_a_store|ends|holds_for)$  # only pytest and the laws call these
    """,
    re.VERBOSE,
)
MAY_GAIN = re.compile(
    r"""
    :RendezvousStoreInfo\.build$  # we never call it on a subclass
    | :FaultProxy\.lose_replies$  # only a newer class passes the new argument
    | conformance:\w+\.fails_in_time$  # a helper of the laws, which no guide shows
    """,
    re.VERBOSE,
)


def takes_the_same_calls(old: list, new: list) -> bool:
    """Try the shortest and the longest call of the old parameters, by position and by keyword."""
    signature = Signature(
        [Parameter(n, kind, default=None if optional else Parameter.empty) for n, kind, optional in new]
    )
    named = [p for p in old if p[1] not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)]
    for given in (named, [p for p in named if not p[2]]):
        for last_by_position in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
            args = [name for name, kind, _ in given if kind <= last_by_position or name == "self"]
            try:
                bound = signature.bind(*args, **{name: name for name, _, _ in given if name not in args})
            except TypeError:
                return False
            if any(isinstance(value, str) and value != name for name, value in bound.arguments.items()):
                return False
    return True


def unmarked_parameters(name: str, old: list, new: list) -> set[str]:
    """The new parameters of a method that an override with the old ones would get."""
    module, _, path = name.partition(":")
    owner, _, method = path.partition(".")
    added = {p[0] for p in new} - {p[0] for p in old}
    if not (method and added) or MAY_GAIN.search(name):
        return set()
    return added - set(gained_by(getattr(import_module(module), owner), method))


@pytest.fixture(scope="module")
def today(tmp_path_factory) -> dict:
    return json.loads(run(sys.executable, DESCRIBE, cwd=tmp_path_factory.mktemp("today")))


@pytest.mark.parametrize("commit", EACH_RELEASE)
def test_each_public_name_is_still_there_and_takes_the_same_arguments(release, commit, today, tmp_path):
    offered = json.loads(run(release(commit).python, DESCRIBE, cwd=tmp_path))
    assert {"rdzv_core:create_handler", "rdzv-core[redis]", "python -m rdzv_redis.server"} <= offered.keys()

    faults = []
    for name, parameters in sorted(offered.items()):
        owner, _, member = name.rpartition(".")
        if NOT_PROMISED.search(name) or f"{owner}.{RENAMED_LAWS.get(member)}" in today:
            continue
        if name not in today:
            faults.append(f"lost: {name}")
        elif member.startswith("test_") or name.endswith(":Pulse"):  # pytest passes fixtures; see test_names.py
            continue
        elif None not in (parameters, today[name]) and not takes_the_same_calls(parameters, today[name]):
            faults.append(f"takes other arguments: {name}")
        elif None not in (parameters, today[name]) and (added := unmarked_parameters(name, parameters, today[name])):
            faults.append(f"breaks overrides with {sorted(added)}: {name}")

    assert not faults, "\n".join(faults)


@pytest.mark.before_release
@pytest.mark.parametrize("commit", [FIRST, *(pytest.param(c, marks=pytest.mark.exhaustive) for c in RELEASES[1:])])
def test_the_programs_in_the_readmes_of_the_plugins_run(release, commit, tmp_path):
    pages = "".join(page.read_text() for page in release(commit).sources.glob("plugins/*/README.md"))
    programs = re.findall(r"^```python\n(.*?)^```$", pages, flags=re.MULTILINE | re.DOTALL)
    assert len(programs) >= 3
    run(sys.executable, "-c", "".join(programs), cwd=tmp_path)


@pytest.mark.before_release
def test_the_backend_of_the_first_guide_passes_its_tests(release, tmp_path):
    guide = (release(FIRST).sources / "docs" / "write-a-backend.md").read_text()
    for name, text in re.findall(r"^```\w+ file=(\S+)\n(.*?)^```$", guide, flags=re.MULTILINE | re.DOTALL):
        (tmp_path / name).write_text(text)
    assert " passed" in run(*PYTEST, cwd=tmp_path)


@pytest.mark.before_release
def test_two_nodes_meet_on_a_level_2_backend_of_the_first_release(release, tmp_path):
    """That release's backend in memory defines ``pulse``, and answers with a ``Pulse``."""
    (tmp_path / "old.py").write_text((release(FIRST).sources / "rdzv_core" / "testing" / "memory.py").read_text())
    program = """if True:
        from concurrent.futures import ThreadPoolExecutor
        from old import MemoryBackend, MemoryStore
        from rdzv_core import DynamicRendezvousHandler as Handler

        store = MemoryStore()
        nodes = [Handler.from_backend("job", None, MemoryBackend(store, "job"), 2, 2, "127.0.0.1") for _ in "ab"]
        print(sorted(info.rank for info in ThreadPoolExecutor().map(Handler.next_rendezvous, nodes)))
        for node in nodes:
            node.shutdown()
    """
    assert run(sys.executable, "-c", program, cwd=tmp_path) == "[0, 1]\n"


@pytest.mark.exhaustive
@pytest.mark.parametrize("level", [1, 2])
@pytest.mark.parametrize("commit", RELEASES[1:])
def test_a_backend_that_a_release_wrote_passes_its_tests(release, commit, level, tmp_path, monkeypatch):
    run(release(commit).python.with_name("rdzv"), "new-backend", "earlier", f"--level={level}", cwd=tmp_path)
    project, site = tmp_path / "rdzv-earlier", tmp_path / "site"
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--no-build-isolation", "-t", site, ".", cwd=project)
    monkeypatch.setenv("PYTHONPATH", str(site))
    assert " passed" in run(*PYTEST, cwd=project)


@pytest.mark.parametrize("commit", EACH_RELEASE)
def test_the_core_has_each_name_that_earlier_plugins_import(release, commit):
    paths = release(commit).sources.glob("plugins/*/src/**/*.py")
    nodes = (node for path in paths for node in ast.walk(ast.parse(path.read_text())))
    imports = {ast.unparse(node) for node in nodes if isinstance(node, ast.ImportFrom)}
    ours = [line for line in imports if line.startswith("from rdzv_core")]
    assert ours
    exec("\n".join(ours), {})
