"""The laws, for a pod with the Role of the examples, over TLS."""

from __future__ import annotations

import base64

import pytest
from rdzv_k8s.lease import LARGEST_DATA
from rdzv_k8s.leases import digest
from rdzv_testing import conformance
from rdzv_testing.proxy import ProxyBackDoor

from tests.between_waits import BetweenWaits


class BackDoor(ProxyBackDoor):
    write = b"PATCH "

    def __init__(self, proxy, namespace):
        self.proxy, self.ask, self.leases = proxy, namespace.ask, namespace.leases
        self.backends, self.copy = [], []

    def let_calls_take(self, seconds):
        for backend in self.backends:
            backend.api.patience.timeout = seconds

    def read_register(self, run_id):
        found = self.ask("GET", f"{self.leases}/rdzv-{digest(run_id)}")
        notes = found["metadata"]["annotations"] if found else {}
        return base64.b64decode(notes["data"]) if "token" in notes else None

    def write_register(self, run_id, state):
        notes = {"token": "by hand", "data": base64.b64encode(state).decode()}
        self.ask("PATCH", f"{self.leases}/rdzv-{digest(run_id)}", {"metadata": {"annotations": notes}})

    def wipe(self, run_id):
        self.ask("DELETE", f"{self.leases}?labelSelector=rdzv-run%3D{digest(run_id)}")

    def snapshot(self):
        self.copy = self.ask("GET", self.leases)["items"]

    def roll_back(self):
        self.ask("DELETE", self.leases)
        for lease in self.copy:
            metadata = {key: lease["metadata"][key] for key in ("name", "annotations", "labels")}
            self.ask("POST", self.leases, {"metadata": metadata, "spec": lease["spec"]})


@pytest.mark.before_release
class TestK8s(BetweenWaits, conformance.CoordinationConformance):
    powers = frozenset(conformance.Power)
    forks = True
    connections = 6
    largest = LARGEST_DATA
    ttl = 1.0
    late_notice = 2.0
    reconnect = 10.0
    is_patient = True

    @pytest.fixture
    def account(self, namespace):
        return namespace.pod("pod")

    @pytest.fixture
    def endpoint(self, server):
        return server.endpoint

    @pytest.fixture
    def options(self, account):
        return {"service_account": str(account)}

    @pytest.fixture
    def back_door(self, proxy, namespace):
        return BackDoor(proxy, namespace)

    @pytest.fixture
    def make_backend(self, back_door, namespace, account):
        def make(run_id):
            backend = namespace.backend(run_id, account, back_door.proxy.endpoint)
            back_door.backends.append(backend)
            return backend

        return make
