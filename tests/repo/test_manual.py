"""The manual's tables of commands and of backends say what the code does."""

from __future__ import annotations

import pkgutil
import re
from importlib.metadata import entry_points
from pathlib import Path

import pytest

from rdzv_command.parser import OWN
from rdzv_core import CoordinationBackend, discovery
from tests.docs.guides.reader import blocks

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
PAGES = [ROOT / "README.md", *(page for at in ("docs", "examples", "plugins") for page in (ROOT / at).rglob("*.md"))]
BACKENDS = {
    "folder": "rdzv_folder.backend:FolderBackend",
    "k8s": "rdzv_k8s.backend:K8sRendezvousBackend",
    "redis": "rdzv_redis:RedisRendezvousBackend",
    "etcd-v3": "rdzv_etcd:EtcdV3RendezvousBackend",
    "rdzv-etcd-v2": "rdzv_etcd:EtcdRendezvousBackend",
    "rdzv-c10d": "rdzv_c10d.coordination:C10dCoordinationBackend",
}


def test_each_command_has_its_row():
    rows = re.findall(r"^\| `rdzv ([a-z-]+)", (ROOT / "docs" / "command.md").read_text(), flags=re.MULTILINE)
    assert set(rows) == {*OWN, *entry_points(group=discovery.COMMANDS).names}


@pytest.mark.needs_torch
def test_the_table_of_backends_says_which_have_a_history_and_a_list():
    def has(kind: str, member: str) -> str:
        return "no" if getattr(pkgutil.resolve_name(kind), member) is getattr(CoordinationBackend, member) else "yes"

    rows = re.findall(r"\| `([\w-]+)` \|[^|]+\| (yes|no) \| (yes|no) \|", (ROOT / "plugins/README.md").read_text())
    assert rows == [(name, has(kind, "history"), has(kind, "runs")) for name, kind in BACKENDS.items()]


def test_the_first_job_of_several_nodes_on_each_page_survives_a_crash():
    texts = {page: page.read_text().replace("\\\n", " ") for page in PAGES}
    firsts = {page: re.search(r"torchrun .*--nnodes=(?!1\b[^:]).*", text) for page, text in texts.items()}
    assert sum(map(bool, firsts.values())) > 8
    without = [page for page, first in firsts.items() if first and "--max-restarts=" not in first[0]]
    assert not [page for page in without if not re.search("export .*RDZV_MAX_RESTARTS=[1-9]", texts[page])]


def test_each_page_with_nodes_in_several_terminals_hides_the_gpus():
    """The tests that run these pages cannot notice it, because all tests hide the GPUs."""
    pages = [page for page in PAGES if re.search(r'(two|three)\s+terminals|title="Terminal 2"', page.read_text())]

    assert ROOT / "docs/fault-tolerance.md" in pages
    assert not [page for page in pages if not re.search(r"CUDA_VISIBLE_DEVICES=[\s`]", page.read_text())]


def test_the_long_job_of_the_readme_trains_for_minutes():
    """A step of the recipe takes a few milliseconds."""
    steps = re.search(r"--rdzv-id=long-job examples/recipes/ddp.py (\d+)", README)[1]
    assert int(steps) >= 100_000


def test_fault_tolerance_opens_with_the_long_job_of_the_readme():
    """``tests/docs/guides/test_long_job.py`` runs that command through its faults."""
    (long_job,) = blocks("README.md", "Run a long job")
    assert blocks("docs/fault-tolerance.md")[0] == long_job


def test_the_entry_points_in_the_readme_are_those_that_new_backend_writes():
    (shown,) = re.findall(r"```toml\n(.*?)```", README, flags=re.DOTALL)
    assert shown in (ROOT / "plugins/rdzv_testing/src/rdzv_testing/template/pyproject.toml").read_text()


def test_the_front_page_lists_every_guide():
    linked = set(re.findall(r"\]\(docs/(.*?)\)", README.partition("## The manual")[2]))
    assert {page.name for page in ROOT.glob("docs/*.md")} <= linked
