"""kube-proxy in IPVS mode gives each machine the addresses of all Services."""

from __future__ import annotations

import subprocess
import sys

import pytest

MACHINE = """
ip link set lo up
for card in eth0 ib0 kube-ipvs0; do ip link add $card type veth peer name $card-b; done
ip link set eth0 up
ip address add 10.77.1.1/24 dev eth0
ip address add 10.77.2.1/24 dev ib0
ip route add default via 10.77.1.254
for service in 10.77.96.1 10.77.96.2; do ip address add $service/32 dev kube-ipvs0; done
exec "$@"
"""
PROGRAM = """
from rdzv_engine.runtime.localhost import own_address
from rdzv_core.endpoint import parse_endpoint

for store in ("10.77.96.1", "10.77.96.2", "10.77.2.1"):
    print(own_address(parse_endpoint(store, default_port=1), shared=True))
"""


@pytest.mark.slow
@pytest.mark.needs_namespaces
def test_a_node_does_not_take_the_address_of_a_service_as_its_own():
    command = ["unshare", "--net", "sh", "-ec", MACHINE, "-", sys.executable, "-c", PROGRAM]
    assert subprocess.check_output(command, text=True).split() == ["10.77.1.1", "10.77.1.1", "10.77.2.1"]
