from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from plugins.rdzv_k8s.tests.cluster import Namespace, control_plane
from plugins.rdzv_k8s.tests.kubelet import Kubelet
from tests.jobs.fork_server import ForkServer


def pytest_itemcollected(item: pytest.Item) -> None:
    """The control plane is heavy: one process runs all tests that use it."""
    if "server" in item.fixturenames:
        mark = pytest.mark
        for each in (mark.slow, mark.needs_conda("kubernetes"), mark.xdist_group("kubernetes"), mark.timeout(300)):
            item.add_marker(each)


@pytest.fixture(autouse=True)
def _no_other_cluster(monkeypatch, tmp_path):
    """The tests may run in a pod themselves. They must never find its service account."""
    monkeypatch.setenv("RDZV_SERVICE_ACCOUNT", str(tmp_path / "no account"))


@pytest.fixture(scope="session")
def server(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


@pytest.fixture
def namespace(server):
    return Namespace(server)


@pytest.fixture
def proxy(server):
    with server.proxy() as running:
        yield running


@pytest.fixture
def client(namespace):
    """Makes backends, and closes them."""
    with ExitStack() as stack:

        def make(account=None, *, run="run", endpoint="", **environ):
            backend = namespace.backend(run, account or namespace.account(), endpoint, **environ)
            return stack.enter_context(closing(backend))

        yield make


@pytest.fixture(scope="session")
def forks():
    with ForkServer() as forks:
        yield forks


@pytest.fixture
def kubelet(namespace, forks, tmp_path):
    strictest = {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}
    namespace.ask("PATCH", f"/api/v1/namespaces/{namespace.name}", strictest)
    with closing(Kubelet(namespace, forks, tmp_path)) as kubelet:
        yield kubelet
