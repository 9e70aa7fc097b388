"""``Checkpoints`` at a URL, when single requests stall, fail or are slow. ``make test-clouds`` tries each cloud."""

from __future__ import annotations

import logging
import os
import random
import re
import tempfile
from collections import Counter
from contextlib import closing
from uuid import uuid4

import fsspec
import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.worker.checkpoints import find_latest
from rdzv_training.buckets import transfers
from rdzv_training.buckets.clients import stalls
from rdzv_training.checkpoints import bucket as bucket_module
from rdzv_training.folders import claim
from tests.clouds import CLOUD, CLOUD_MARKS, only_on
from tests.gateway import Gateway
from tests.s3 import Link
from tests.training.checkpoints.jobs import Job

pytestmark = [*CLOUD_MARKS, pytest.mark.slow, pytest.mark.xdist_group("bucket_requests"), pytest.mark.timeout(900)]

LIMIT_SECONDS = 2
KINDS = {
    "s3": {
        "part": "PUT weights partNumber uploadId",
        "end of parts": "POST weights uploadId",
        "claim": "PUT _trains.*",
    },
    "gs": {"part": "POST o .*upload_id", "end of parts": "POST o .*upload_id", "claim": "POST o .*=multipart"},
    "az": {"part": "PUT weights blockid comp", "end of parts": "PUT weights comp", "claim": "PUT _trains.*"},
}[CLOUD]


@pytest.fixture(autouse=True)
def local(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    yield
    bucket_module._downloads.clear()


@pytest.fixture
def short_limits(monkeypatch):
    monkeypatch.setattr(stalls, "STALL_SECONDS", LIMIT_SECONDS)
    monkeypatch.setattr(fsspec.get_filesystem_class("s3"), "read_timeout", LIMIT_SECONDS)
    if CLOUD == "az":
        monkeypatch.setattr("azure.storage.blob.aio.ExponentialRetry.get_backoff_time", lambda *_: 0)


@pytest.fixture
def gateway(bucket, monkeypatch):
    with Gateway(bucket.server) as opened:
        for name, value in opened.client_variables(opened.port).items():
            monkeypatch.setenv(name, value)
        yield opened
        eventually("the claim's end", lambda: not list_claims(bucket), within=60)  # or its thread would retry for long


@pytest.fixture
def link(gateway, monkeypatch):
    with closing(Link(gateway)) as opened:
        for name, value in opened.variables.items():
            monkeypatch.setenv(name, value)
        yield opened


@pytest.fixture(scope="module")
def weights():
    """Each client uploads them in parts."""
    return os.urandom(2 * transfers.PART_BYTES)


def list_claims(bucket):
    return [path for path in bucket.list_objects() if claim.is_claim(path.rpartition("/")[2])]


def list_steps(bucket, subfolder=""):
    """Return the steps that have any object."""
    found = (re.match(rf"{subfolder}/?step-(\d+)", path) for path in bucket.list_objects())
    return sorted({int(match[1]) for match in found if match})


def writing(weights):
    return lambda folder: (folder / "weights").write_bytes(weights)


def save_and_resume(bucket, weights):
    """In a new subfolder: start, save, replace that save by one with these weights, and resume."""
    subfolder = uuid4().hex.translate(str.maketrans("0123456789", "ghijklmnop"))
    url = f"{bucket.url}/{subfolder}"
    job = Job(url, keep=1).train(10)
    job.during = writing(weights)
    job.train(20).checkpoints.finish()

    resumed = Job(url)
    assert resumed.step == 20
    assert (resumed.checkpoints.latest / "weights").read_bytes() == weights
    assert list_steps(bucket, subfolder) == [20]
    eventually("the claim's end", lambda: not list_claims(bucket), within=60)


# --- stalls and lost answers


@pytest.mark.before_release
@pytest.mark.parametrize("fault", [Gateway.stall_before_body, Gateway.stall_before_answer, Gateway.lose_answer])
def test_a_job_finishes_whichever_kind_of_request_is_disturbed(bucket, gateway, short_limits, weights, fault, subtests):
    weights_by_kind = {}
    for each in (weights, b"small"):  # the small ones come last, because they are quicker for a kind that both have
        gateway.kinds.clear()
        save_and_resume(bucket, each)
        weights_by_kind |= dict.fromkeys(gateway.kinds, each)
    assert {kind.split()[0] for kind in weights_by_kind} >= {"GET", "DELETE"}
    assert all(any(re.fullmatch(pattern, kind) for kind in weights_by_kind) for pattern in KINDS.values())

    for kind in sorted(weights_by_kind):
        with subtests.test(kind):
            gateway.disturb_once(re.escape(kind), fault)
            save_and_resume(bucket, weights_by_kind[kind])
            assert gateway.fault_count == 1


@pytest.mark.parametrize(
    ("kind", "fault"), [("part", Gateway.stall_before_body), ("end of parts", Gateway.lose_answer)]
)
def test_an_upload_in_parts_completes_and_counts_each_byte_once(
    bucket, gateway, short_limits, weights, monkeypatch, kind, fault
):
    counts = []
    monkeypatch.setattr(transfers._Transfer, "count_bytes", lambda _, count: counts.append(count))
    gateway.disturb_once(KINDS[kind], fault)

    Job(bucket.url, during=writing(weights)).train(10).checkpoints.finish()

    assert gateway.fault_count == 1
    assert bucket.list_complete_steps() == [10]
    assert sum(counts) == len(weights) + len("10")


@pytest.mark.before_release
def test_a_claim_beats_again_after_a_stalled_beat(bucket, gateway, short_limits, monkeypatch):
    monkeypatch.setattr(claim, "BEAT_SECONDS", 0.05)
    job = Job(bucket.url).train(1)
    [name] = list_claims(bucket)

    gateway.disturb_once(KINDS["claim"], Gateway.stall_before_body)
    eventually("the stall", lambda: gateway.fault_count, within=60)
    last_beat = bucket.read(name)
    eventually("a new beat", lambda: bucket.read(name) != last_beat, within=60)
    job.checkpoints.finish()


@pytest.mark.before_release
def test_no_request_is_repeated_on_a_slow_link(bucket, link, short_limits):
    weights = os.urandom(4 * 10**6)  # each client sends them in one request
    link.rate = len(weights) / (3 * LIMIT_SECONDS)

    latest = Job(bucket.url, during=writing(weights)).train(10).finish()

    assert (latest / "weights").read_bytes() == weights
    assert all(len(weights) < count < 1.05 * len(weights) for count in link.bytes.values()), link.bytes
    eventually("the claim's end", lambda: not list_claims(bucket), within=60)


@pytest.mark.before_release
def test_a_retry_leaves_the_scripts_random_numbers_alone(bucket, gateway, short_limits):
    job = Job(bucket.url)
    random_state = random.getstate()
    gateway.disturb_once("(PUT|POST) .*", Gateway.be_unavailable)

    job.train(10).checkpoints.finish()

    assert gateway.fault_count == 1
    assert random.getstate() == random_state


@pytest.mark.before_release
def test_a_large_upload_without_the_right_to_write_is_refused(bucket, monkeypatch):
    Job(bucket.url).train(10).checkpoints.finish()
    eventually("the claim's end", lambda: not list_claims(bucket), within=60)
    bucket.server.restrict(bucket, monkeypatch, may_write=False)

    job = Job(bucket.url, during=writing(bytes(transfers.PART_BYTES)))
    with pytest.raises(PermissionError, match=f"Cannot write {bucket.url}/step-"):
        job.checkpoints.save(20)


# --- deletions


def write_20_files(folder):
    for number in range(20):
        (folder / f"shard-{number}").write_bytes(b"")


@only_on("s3")
@pytest.mark.parametrize(("server", "single_count"), [(Gateway.pass_on, 0), (Gateway.demand_md5, 20)])
def test_objects_are_deleted_singly_only_if_the_bulk_is_refused(bucket, gateway, caplog, server, single_count):
    gateway.disturb_each("POST bucket delete", server)

    Job(bucket.url, during=write_20_files, keep=1).train(20).checkpoints.finish()

    assert list_steps(bucket) == [20]
    assert (gateway.fault_count, gateway.kinds.count("DELETE shard-N")) == (1, single_count)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@only_on("gs")
def test_a_late_save_needs_no_more_requests_if_empty_folders_stay(bucket, gateway, monkeypatch):
    """Only gRPC can remove a folder of Cloud Storage, so the imitation keeps each."""
    monkeypatch.setattr(claim, "BEAT_SECONDS", 3600)
    bucket.server.buckets[bucket.name].folders = set()
    job = Job(bucket.url, during=lambda _: gateway.kinds.append("a save"))

    job.train(160).checkpoints.finish()

    counts = [Counter(kinds.split("\n")) for kinds in "\n".join(gateway.kinds).split("a save")]
    assert counts[15] == counts[6]
    assert list_steps(bucket) == [150, 160]


@only_on("az")
def test_the_folders_of_a_hierarchical_namespace_go_with_their_checkpoint(bucket):
    """Azurite has no such namespace. But Azure lists a folder as an empty object with this metadata."""
    name = Job(bucket.url).train(10).finish().name
    emptied = "step-000000005-1700000000000000"
    for folder in (name, f"{name}/ranks-done", f"{name}/empty", emptied, f"{emptied}/ranks-done"):
        with bucket.files.open(f"{bucket.url}/{folder}", "wb", metadata={"hdi_isfolder": "true"}):
            pass
    bucket_module._downloads.clear()
    assert (find_latest(bucket.url) / "state").read_text() == "10"

    latest = Job(bucket.url, keep=1).train(20).finish()

    assert [path.rpartition("/")[2] for path in bucket.files.ls(bucket.url) if "/step-" in path] == [latest.name]
