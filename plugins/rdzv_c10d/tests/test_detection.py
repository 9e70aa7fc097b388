"""Which machine hosts the store: cases that users reported, with their kinds of names and addresses."""

from __future__ import annotations

import socket

import pytest
from rdzv_c10d.detection import Machine, check_host


class Pretended(Machine):
    """A machine with these names and addresses."""

    def __init__(self, name: str, *, names: dict[str, list[str]] | None = None, interfaces: tuple[str, ...] = ()):
        self._name = name
        self._names = names or {}
        self._interfaces = interfaces
        self.looked_up: list[str] = []

    def name(self) -> str:
        return self._name

    def resolve(self, host: str) -> tuple[str, ...]:
        self.looked_up.append(host)
        if host not in self._names:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return tuple(self._names[host])

    def owns(self, address: str) -> bool:
        return address in self._interfaces


WORKER = {"w-0-0.w": ["192.0.2.46"]}  # resolved with a search domain


@pytest.mark.parametrize(("interface", "mine"), [("192.0.2.46", True), ("192.0.2.47", False)])
def test_short_hostname_is_local_only_if_it_resolves_to_a_local_address(interface, mine):
    assert check_host("w-0-0.w", Pretended("w-0-0", names=WORKER, interfaces=(interface,))).may_host is mine


@pytest.mark.parametrize("host", ["node0i", "node0i.cluster", "198.51.100.10"])
def test_host_is_detected_on_any_network_interface(host):
    names = {"node0i": ["198.51.100.10"], "node0i.cluster": ["198.51.100.10"]}
    machine = Pretended("node0", names=names, interfaces=("192.0.2.10", "198.51.100.10"))
    assert check_host(host, machine).may_host is True


def test_a_service_address_is_not_this_machine():
    machine = Pretended("pod-0", names={"train-svc": ["203.0.113.5"]}, interfaces=("192.0.2.10",))
    check = check_host("train-svc", machine)
    assert check.may_host is False
    assert "203.0.113.5" in check.reason
    assert "pod-0" in check.reason


def test_an_ip_address_is_never_resolved():
    machine = Pretended("fake-host", names={"fake-host": ["192.0.2.99"]}, interfaces=("192.0.2.99",))
    assert check_host("192.0.2.99", machine).may_host is True
    assert check_host("192.0.2.98", machine).may_host is False
    assert machine.looked_up == []


def test_ipv6_addresses_are_compared_as_addresses():
    machine = Pretended("n", interfaces=("2001:db8::1",))
    assert check_host("2001:0db8:0:0::1", machine).may_host is True
    assert check_host("2001:db8::2", machine).may_host is False


def test_the_own_name_needs_no_dns():
    machine = Pretended("Node7")
    assert check_host("node7", machine).may_host is True
    assert check_host("node7.", machine).may_host is True
    assert machine.looked_up == []


def test_a_name_that_dns_does_not_know_is_undecided():
    check = check_host("late.example", Pretended("n"))
    assert check.may_host is None
    assert "DNS does not know" in check.reason


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST", "localhost."])
def test_localhost_needs_no_dns(host):
    machine = Pretended("n")
    assert check_host(host, machine).may_host is True
    assert machine.looked_up == []


def test_this_machine_has_its_loopback_address_and_no_documentation_address():
    machine = Machine()
    assert machine.owns("127.0.0.1")
    assert not machine.owns("203.0.113.77")
    assert not machine.owns("no address")


def test_machine_owns_only_loopback_and_hostname_addresses_with_nonlocal_bind(monkeypatch):
    """With net.ipv4.ip_nonlocal_bind, binding proves nothing."""
    monkeypatch.setattr("rdzv_c10d.detection._can_bind", lambda address: True)
    monkeypatch.setattr(Machine, "resolve", lambda self, host: ("192.0.2.10",))
    machine = Machine()
    assert machine.owns("192.0.2.10")
    assert machine.owns("127.0.0.1")
    assert not machine.owns("192.0.2.11")
