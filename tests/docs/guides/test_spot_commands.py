"""The manual's notice commands for spot instances, against mocks.

The machine that runs these tests may have a real metadata service. So each command gets the address of a mock on
loopback, and runs in a network namespace that reaches nothing else.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from rdzv_testing.conformance import eventually

from tests.docs.guides.metadata_services import OWN_NAME, azure_events, metadata_service
from tests.docs.guides.reader import blocks
from tests.jobs.lan import Lan
from tests.tiers import before_release

pytestmark = [pytest.mark.slow, pytest.mark.needs_namespaces, pytest.mark.needs_curl]

REAL_ADDRESS = "169.254.169.254"
CLOSED_PORT = "127.0.0.1:9"
PROXIES = dict.fromkeys(["http_proxy", "HTTP_PROXY", "ALL_PROXY"], f"http://{CLOSED_PORT}")

HEALTHY = {"AWS": (404, "Not Found"), "Google Cloud": (200, "FALSE"), "Azure": (200, azure_events())}
PREEMPTED = {
    "AWS": (200, '{"action": "terminate", "time": "2030-09-18T08:22:00Z"}'),
    "Google Cloud": (200, "TRUE"),
    "Azure": (200, azure_events(("Freeze", [OWN_NAME]), ("Preempt", ["train_0", OWN_NAME]))),
}
each_cloud = pytest.mark.parametrize("cloud", HEALTHY)


@pytest.fixture
def service(tmp_path):
    with Lan(tmp_path), metadata_service() as service:
        yield service


def with_mock(listing: str, endpoint: str) -> str:
    """Replace the address of the metadata service. Fail unless the listing then names only that mock."""
    assert REAL_ADDRESS in listing, "the page has changed the address"
    replaced = listing.replace(REAL_ADDRESS, endpoint)

    assert re.findall(r"://([^/]*)", replaced) == [endpoint], "the listing has another address"
    assert not re.search(r"169\.254|metadata\.google|fd00:ec2", replaced), "the listing has another address"
    return replaced


def notice_command(cloud: str, endpoint: str) -> str:
    """Return the value that the page's listing gives to the variable."""
    (listing,) = blocks("docs/preemption.md", cloud)
    script = with_mock(listing.text, endpoint) + "printenv RDZV_NOTICE_COMMAND"
    assert {name for _, name in socket.if_nameindex()} == {"lo", "bridge"}, "the test is not in its namespace"
    return subprocess.check_output(["sh", "-c", script], text=True)


def status_of(command: str, path: str | None = None) -> int:
    environment = {"PATH": path or f"{Path(sys.executable).parent}:{os.environ['PATH']}", **PROXIES}
    return subprocess.run(["/bin/sh", "-c", command], env=environment, timeout=60, check=False).returncode


@pytest.mark.parametrize("listing", ["get http://host.invalid/a", f"get http://{REAL_ADDRESS}/a http://host.invalid/a"])
def test_a_listing_with_another_address_is_rejected(listing):
    with pytest.raises(AssertionError, match="address"):
        with_mock(listing, CLOSED_PORT)


@each_cloud
def test_a_preemption_gives_notice_in_spite_of_a_proxy(service, cloud):
    service.answer = PREEMPTED[cloud]
    assert status_of(notice_command(cloud, service.endpoint)) == 0


@pytest.mark.parametrize(
    ("cloud", "answer"),
    [
        *HEALTHY.items(),
        *((cloud, (500, text)) for cloud, (_, text) in PREEMPTED.items()),
        *((cloud, answer) for cloud in HEALTHY for answer in [(200, ""), (200, "<html>Log in</html>"), (302, "")]),
        ("Azure", (200, azure_events(("Preempt", ["train_0", f"{OWN_NAME}0"])))),
        ("Azure", (200, azure_events(("Freeze", [OWN_NAME]), ("Reboot", [OWN_NAME]), ("Redeploy", [OWN_NAME])))),
        ("Azure", (200, azure_events(("Freeze", [OWN_NAME]), ("Preempt", ["train_0"])))),
    ],
)
def test_any_other_answer_gives_no_notice(service, cloud, answer):
    service.answer = answer
    assert status_of(notice_command(cloud, service.endpoint)) != 0
    assert service.answer_count == 1


@each_cloud
@pytest.mark.usefixtures("service")
def test_an_unreachable_service_gives_no_notice(cloud):
    assert status_of(notice_command(cloud, CLOSED_PORT)) != 0


@each_cloud
def test_a_missing_program_gives_the_status_of_which_the_launcher_warns(service, cloud, tmp_path):
    assert status_of(notice_command(cloud, service.endpoint), path=str(tmp_path)) == 127


SAVES_AT_NOTICE = """
import time
from rdzv_core import worker

worker.notice()
print("trains", flush=True)
while not worker.notice():
    time.sleep(0.02)
print("has saved", flush=True)
worker.saved(wait=True)
"""


@pytest.mark.needs_torch
@pytest.mark.timeout(240)
@pytest.mark.parametrize("cloud", [before_release("AWS"), before_release("Google Cloud"), "Azure"])
def test_a_job_trains_until_its_preemption_and_then_saves_and_exits_with_69(service, cloud, tmp_path):
    service.answer = HEALTHY[cloud]
    (tmp_path / "train.py").write_text(SAVES_AT_NOTICE)
    environment = os.environ | PROXIES | {"RDZV_NOTICE_COMMAND": notice_command(cloud, service.endpoint)}
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=1", "--local-addr=127.0.0.1"]
    command += ["--rdzv-backend=folder", "--rdzv-endpoint=./rdzv", "--rdzv-id=job", "train.py"]

    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as launcher:
        try:
            assert launcher.stdout.readline() == "trains\n"
            eventually("the launcher has asked twice", lambda: service.answer_count >= 2, within=120)

            service.answer = PREEMPTED[cloud]

            assert launcher.communicate(timeout=120)[0] == "has saved\n"
            assert launcher.returncode == 69
        finally:
            launcher.terminate()
