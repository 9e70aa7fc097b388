"""``Checkpoints`` at a URL, on a real S3 server. ``make test-clouds`` repeats these tests for the other clouds."""

from __future__ import annotations

import gc
import logging
import os
import random
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.worker import TrainingRefused
from rdzv_core.worker.checkpoints import find_latest
from rdzv_launcher.worker import scratch
from rdzv_training.buckets import transfers
from rdzv_training.checkpoints import bucket as bucket_module
from rdzv_training.checkpoints import checks, local_files
from rdzv_training.folders import claim
from tests.clouds import CLOUD, CLOUD_MARKS, only_on
from tests.s3 import forget_clients
from tests.training.checkpoints.jobs import Job, on_ranks

pytestmark = [*CLOUD_MARKS, pytest.mark.slow, pytest.mark.xdist_group("bucket"), pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[3]
OLD = "step-000000005-1700000000000000"


@pytest.fixture(autouse=True)
def local(tmp_path, monkeypatch, caplog):
    """This host's TMPDIR."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    yield tmp_path / "tmp"
    end_claims(caplog)


@pytest.fixture
def linked(bucket, link, monkeypatch, caplog):
    """The link through which this process reaches the bucket."""
    for name, value in link.variables.items():
        monkeypatch.setenv(name, value)
    yield link
    end_claims(caplog)  # while the link is open, or their threads would retry for long


def end_claims(caplog):
    """End the claims of the jobs that have not called ``finish()``."""
    bucket_module._downloads.clear()
    caplog.get_records("call").clear()  # the traceback of a logged error keeps its job alive
    gc.collect()


def finish(job):
    """Unlike ``job.finish()``, this downloads nothing."""
    job.checkpoints.finish()


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def run_scene(name, *arguments, prefix=()):
    command = [*prefix, sys.executable, "-m", "tests.training.checkpoints.bucket_scenes", name, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=500, check=False)


# --- saving and resuming


def test_a_job_resumes_keeps_two_checkpoints_and_leaves_the_users_objects(bucket, local):
    own = ["best.pt", f"{OLD}-good/state", f"notes/{OLD}/state", "step-000000099-1700000000000000/arriving"]
    for path in own:
        bucket.write(path)
    finish(Job(f"{bucket.url}-2").train(10))
    random_state = random.getstate()

    finish(Job(bucket.url).train(30))
    job = Job(f"{bucket.url}/")
    assert job.step == 30
    finish(job.train(50))

    assert bucket.list_complete_steps() == [40, 50]
    eventually("no further object", lambda: len(bucket.list_objects()) == len([*own, ".keep"]) + 2 * 2)
    assert set(own) <= set(bucket.list_objects())
    assert files_in(local) == {}
    assert Job(f"{bucket.url}-2").step == 10
    assert random.getstate() == random_state


def test_files_with_any_name_and_size_come_back_and_are_deleted(bucket, tmp_path):
    files = {name: name.encode() for name in ("a b+c%20", "deep/er/ü", "star*", "[0]", "what?", "#1", ".hidden")}
    files |= {"empty": b"", "large": os.urandom(2 * transfers.PART_BYTES + 1)}
    if CLOUD == "az":  # a final ? is refused there
        files["wh?at"] = files.pop("what?")
    (tmp_path / "outside").write_bytes(b"linked")

    def write(folder):
        (folder / "link").symlink_to(tmp_path / "outside")
        for name, data in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)

    latest = Job(bucket.url, during=write).train(10).finish()
    assert files_in(latest) == files | {"link": b"linked", "state": b"10", "ranks-done/0-of-1": b""}

    finish(Job(bucket.url, keep=1).train(20))
    assert not [path for path in bucket.list_objects() if path.startswith("step-000000010")]


@only_on("az")
@pytest.mark.parametrize("name", ["what?", "number#", "a\tb"])
def test_a_name_that_the_client_would_change_fails_the_save(bucket, name):
    with pytest.raises(OSError, match="adlfs would change that name"):
        Job(bucket.url, during=lambda folder: (folder / name).touch()).checkpoints.save(1)
    assert find_latest(bucket.url) is None


@only_on("s3")
def test_a_folder_that_is_copied_to_a_bucket_resumes_and_the_reverse(bucket, tmp_path):
    name = Job(tmp_path / "first").train(10).finish().name
    bucket.files.put(f"{tmp_path}/first/", bucket.url, recursive=True)
    for marker in ("", f"{name}/", f"{name}/ranks-done/"):  # as a mount or a web console leaves them
        bucket.files.call_s3("put_object", Bucket=bucket.name, Key=f"run/{marker}")

    job = Job(bucket.url, keep=1)
    assert job.step == 10
    finish(job.train(20))
    can_name_marker = bucket.files.split_path("bucket/folder/")[1] == "folder/"  # s3fs 2025.3 drops the slash
    left = [path for path in bucket.list_objects() if path.startswith(name)]
    assert left == ([] if can_name_marker else [f"{name}/", f"{name}/ranks-done/"])

    bucket.files.get(f"{bucket.url}/", str(tmp_path / "second"), recursive=True)
    assert Job(tmp_path / "second").step == 20


def test_the_training_goes_on_during_an_upload_and_finish_waits_for_it(bucket, linked, caplog, monkeypatch):
    monkeypatch.setattr(transfers, "PROGRESS_SECONDS", 0.05)
    caplog.set_level(logging.INFO, "rdzv_core")
    job = Job(bucket.url, during=lambda folder: (folder / "weights").write_bytes(bytes(10**6))).train(9)
    linked.hold("/weights")

    job.train(19)
    eventually("a line of progress", lambda: f"of 1.0 MB to {bucket.url}/step-000000010" in caplog.text, within=60)
    assert bucket.list_complete_steps() == []

    linked.release()
    finish(job)
    assert bucket.list_complete_steps() == [10, 19]
    assert f"Upload done: 1.0 MB to {job.checkpoints.latest_url} in " in caplog.text


def test_the_ranks_of_a_host_download_once_and_latest_url_downloads_nothing(bucket, linked, caplog):
    caplog.set_level(logging.INFO, "rdzv_core")
    job = Job(bucket.url, during=lambda folder: (folder / "weights").write_bytes(bytes(10**6))).train(10)
    finish(job)
    assert job.checkpoints.latest_url.startswith(f"{bucket.url}/step-000000010-")
    assert linked.bytes["down"] < 10**6

    assert [rank.result() for rank in on_ranks(3, lambda _: Job(bucket.url).step)] == [10] * 3
    assert 10**6 < linked.bytes["down"] < 2 * 10**6
    assert caplog.text.count(f"Download done: 1.0 MB from {job.checkpoints.latest_url} in ") == 1


def test_right_after_a_save_the_latest_is_the_same_as_in_a_folder(bucket, tmp_path):
    def train(place, rank):
        job = Job(place)
        seen = []
        for step in (10, 20):
            job.train(step)
            if rank == 0:
                latest = job.checkpoints.latest
                assert job.checkpoints.latest_url.endswith(latest.name)
            job.checkpoints.copy_latest("milestones")
            job.train(step + 5)
            if rank == 0:
                seen += [(folder / "state").read_text() for folder in (latest, find_latest(f"{place}/milestones"))]
        finish(job)
        return seen

    for place in (tmp_path, bucket.url):
        ranks = on_ranks(2, partial(train, place))
        assert [rank.result() for rank in ranks] == [["10", "10", "20", "20"], []]


def test_find_latest_returns_a_copy_and_changes_nothing(bucket):
    with pytest.raises(FileNotFoundError, match=bucket.url):
        find_latest(bucket.url)

    job = Job(bucket.url)
    assert find_latest(bucket.url) is None

    finish(job.train(20))
    eventually("the claim's end", lambda: not any(map(claim.is_claim, bucket.list_objects())))
    before = bucket.list_objects()
    assert (find_latest(bucket.url) / "state").read_text() == "20"
    assert bucket.list_objects() == before


def test_a_checkpoint_that_is_deleted_during_its_download_is_not_returned(bucket, monkeypatch):
    finish(Job(bucket.url).train(10))

    def download_and_delete(source_by_file, place, real=transfers.download):
        real(source_by_file, place)
        (place / "ranks-done/0-of-1").unlink()

    monkeypatch.setattr(transfers, "download", download_and_delete)
    with pytest.raises(FileNotFoundError, match="deleted during its download"):
        find_latest(bucket.url)


def test_a_killed_save_stays_until_enough_newer_checkpoints_are_complete(bucket):
    bucket.write(f"{OLD}/state")

    finish(Job(bucket.url).train(10))
    assert f"{OLD}/state" in bucket.list_objects()

    finish(Job(bucket.url).train(20))
    assert f"{OLD}/state" not in bucket.list_objects()


@pytest.mark.parametrize(
    ("write", "words"),
    [
        (lambda folder: (folder.parent / "best.pt").touch(), r"best.pt beside its folder.*checkpoints\.open"),
        (lambda folder: (folder / "data").symlink_to("/usr"), "cannot keep .*/data"),
        (lambda folder: (folder / "state").unlink(), "empty or incomplete"),
    ],
)
def test_a_save_fails_if_a_file_would_not_reach_the_bucket(bucket, write, words):
    with pytest.raises(RuntimeError, match=words):
        Job(bucket.url, during=write).checkpoints.save(1)
    assert find_latest(bucket.url) is None


def test_an_own_file_is_replaced_only_by_a_whole_one(bucket, local):
    checkpoints = Job(bucket.url).checkpoints
    with pytest.raises(FileNotFoundError):
        checkpoints.open("best.pt")

    for content in (b"first", b"second"):
        with checkpoints.open("best.pt", "wb") as file:
            file.write(content)
    with pytest.raises(KeyError), checkpoints.open("best.pt", "wb") as file:
        file.write(b"half")
        raise KeyError

    with checkpoints.open("best.pt") as file:
        assert file.read() == bucket.read("best.pt") == b"second"
    assert files_in(local) == {}


def test_a_script_for_a_folder_cannot_keep_its_best_model_on_this_host(bucket, tmp_path, monkeypatch):
    monkeypatch.setattr(local_files, "read_type", lambda _: "ext4")
    job = Job(bucket.url).train(10)
    with pytest.raises(TrainingRefused, match="on the disk of one host"):
        (tmp_path / f"{uuid4().hex}.draft").write_bytes(b"")
    finish(job)


@pytest.mark.parametrize("make_folders", [os.makedirs, partial(Path.mkdir, parents=True)])
def test_a_save_into_the_folder_of_another_host_never_counts(bucket, make_folders):
    def write_as_fabric_does(folder):
        of_rank_0 = folder.parents[2] / f"{scratch.PREFIX}0-other-host" / "scratch" / folder.name
        make_folders(of_rank_0 / "state")

    finish(Job(bucket.url).train(10))
    with pytest.raises(TrainingRefused, match="folder of a rank on another host"):
        finish(Job(bucket.url, during=write_as_fabric_does).train(20))

    assert Job(bucket.url).step == 10


def test_a_rank_may_write_into_the_folder_of_rank_0_on_its_own_host(bucket):
    of_rank_0 = scratch.Scratch()

    def write(folder):
        subprocess.run(["mkdir", of_rank_0.path / folder.name], check=True)
        (of_rank_0.path / folder.name).mkdir(exist_ok=True)
        (of_rank_0.path / folder.name / "state").mkdir()

    finish(Job(bucket.url, during=write).train(10))
    of_rank_0.release()

    assert Job(bucket.url).step == 10


def test_a_script_that_uses_its_url_as_a_path_may_load_but_not_train(bucket, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.makedirs(bucket.url)
    job = Job(bucket.url)
    with pytest.raises(TrainingRefused, match=f"has used {bucket.url} as a path"):
        job.train(1)


def test_the_marks_of_a_copy_come_last(bucket, linked):
    job = Job(bucket.url).train(10)
    finish(job)
    name = job.checkpoints.latest_url.rpartition("/")[2]
    linked.hold(f"milestones(/|%2F){name}(/|%2F)state")  # gcsfs quotes each slash

    with ThreadPoolExecutor() as threads:
        copying = threads.submit(job.checkpoints.copy_latest, "milestones")
        eventually("the copy", lambda: linked.is_holding, within=60)
        assert not [path for path in bucket.list_objects() if path.startswith("milestones/")]
        linked.release()

    copying.result()
    assert (find_latest(f"{bucket.url}/milestones") / "state").read_text() == "10"


# --- errors


@only_on("s3")
def test_a_wrong_key_or_bucket_is_no_empty_bucket(bucket, monkeypatch):
    finish(Job(bucket.url).train(10))

    with pytest.raises(FileNotFoundError, match=r"s3://mistyped/run.* bucket does not exist"):
        Job("s3://mistyped/run")
    assert not bucket.files.exists("mistyped")

    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrongwrong")
    forget_clients()
    for start in (Job, find_latest):
        with pytest.raises(PermissionError, match=f"Cannot list {bucket.url}: .*signature"):
            start(bucket.url)


@only_on("gs", "az")
def test_a_missing_bucket_fails_the_start_and_is_not_created(bucket):
    url = f"{bucket.server.scheme}://mistyped/run"
    with pytest.raises(FileNotFoundError, match=url):
        Job(url)
    assert not bucket.files.exists("mistyped")


def test_a_rank_that_cannot_list_rank_0s_object_fails_the_start(bucket, monkeypatch):
    monkeypatch.setattr(checks, "_can_list", Mock(side_effect=[True, False]))
    for rank in on_ranks(2, lambda _: Job(bucket.url)):
        with pytest.raises(RuntimeError, match=f"do not see rank 0's files in {bucket.url}"):
            rank.result()


def test_a_start_says_what_it_waits_for(bucket, linked, monkeypatch, caplog):
    monkeypatch.setattr(bucket_module, "SILENT_SECONDS", 0.05)
    linked.hold(".probe-")
    with ThreadPoolExecutor() as threads:
        starting = threads.submit(Job, bucket.url)
        eventually("the warning", lambda: f"Still waiting for {bucket.url}" in caplog.text, within=60)
        linked.release()
    assert starting.result().step == 0
    finish(starting.result())  # or its claim would outlast the link


@only_on("s3", "az")  # in Cloud Storage, a job that may not delete cannot rewrite its claim either
def test_a_bucket_that_forbids_deletions_keeps_whole_checkpoints_and_delays_no_next_job(bucket, monkeypatch, caplog):
    bucket.server.restrict(bucket, monkeypatch, may_write=True)
    caplog.set_level(logging.INFO, "rdzv_core")

    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "first")
    finish(Job(bucket.url, keep=1).train(40))
    assert caplog.text.count("Allow that, or pass keep=None") == 1
    eventually("the claim's end", lambda: bucket.read("_trains-first-all.lock") == b"")

    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "second")
    finish(Job(bucket.url, keep=None).train(50))
    assert bucket.list_complete_steps() == [10, 20, 30, 40, 50]
    assert "may still train" not in caplog.text


def test_an_evaluation_needs_no_right_to_write(bucket, monkeypatch):
    finish(Job(bucket.url).train(10))
    bucket.server.restrict(bucket, monkeypatch, may_write=False)
    assert Job(bucket.url).step == 10


@only_on("gs")
def test_a_job_resumes_and_saves_without_the_right_to_replace_an_object(bucket, monkeypatch, caplog):
    bucket.server.restrict(bucket, monkeypatch, may_write=True)

    finish(Job(bucket.url, keep=None).train(10))
    finish(Job(bucket.url, keep=1).train(30))

    assert bucket.list_complete_steps() == [10, 20, 30]
    assert caplog.text.count("Allow that, or pass keep=None") == 1


@pytest.mark.before_release
def test_a_full_tmpdir_is_named_and_costs_no_checkpoint(bucket, local):
    finish(Job(bucket.url, during=lambda folder: (folder / "weights").write_bytes(bytes(3 * 10**6))).train(10))
    small_disk = ["unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size=2m none {local} && exec "$@"', "sh"]

    for scene, words in (("save_3_megabytes", "is full"), ("load", "3 MB do not fit")):
        ended = run_scene(scene, bucket.url, prefix=small_disk)
        assert ended.returncode == 1
        assert words in ended.stderr
        assert "Set TMPDIR" in ended.stderr
    assert bucket.list_complete_steps() == [10]


@only_on("s3")  # the other clients give up sooner
@pytest.mark.before_release
def test_an_upload_a_download_and_a_start_outlast_an_outage(bucket, linked):
    weights = os.urandom(3 * transfers.PART_BYTES)

    def write(folder):
        (folder / "weights").write_bytes(weights)

    finish(Job(bucket.url, during=write).train(10))
    before = dict(linked.bytes)
    linked.rate = 10**6
    random_state = random.getstate()

    with ThreadPoolExecutor() as threads:
        uploading = threads.submit(lambda: finish(Job(f"{bucket.url}-2", during=write).train(10)))
        downloading = threads.submit(find_latest, bucket.url)
        eventually("both", lambda: all(linked.bytes[way] > before[way] + 10**6 for way in before), within=120)
        bucket.server.kill()
        linked.rate = None
        starting = threads.submit(Job, f"{bucket.url}-3")
        with pytest.raises(TimeoutError):  # the outage
            starting.result(timeout=30)
        bucket.server.start()

    uploading.result()
    assert random.getstate() == random_state
    assert starting.result().step == 0
    finish(starting.result())  # or its claim would outlast the link
    assert (downloading.result() / "weights").read_bytes() == weights
    assert (find_latest(f"{bucket.url}-2") / "weights").read_bytes() == weights


@only_on("s3", "gs")  # Azurite needs many minutes for so many objects
@pytest.mark.before_release
def test_a_job_resumes_and_cleans_up_among_10000_objects(bucket):
    own = [f"sample-{number}" for number in range(10_000)]  # these sort before the checkpoints
    bucket.files.pipe({f"{bucket.url}/{path}": b"" for path in own}, batch_size=8)

    finish(Job(bucket.url).train(20))
    job = Job(bucket.url)
    assert job.step == 20
    finish(job.train(30))

    assert bucket.list_complete_steps() == [20, 30]
    assert set(own) <= set(bucket.list_objects())


# --- other processes


def test_a_save_counts_if_the_script_exits_before_its_upload(bucket, local):
    ended = run_scene("exit_during_a_save", bucket.url)
    assert ended.stderr.index("the script has failed") < ended.stderr.index("Upload done"), ended.stderr
    assert (bucket.list_complete_steps(), files_in(local)) == ([1], {})


@pytest.mark.before_release
@pytest.mark.needs_torch
def test_a_data_loader_forks_and_ends_during_an_upload(bucket, local):
    ended = run_scene("fork_during_a_save", bucket.url)
    assert ended.stdout == "exit statuses [0, 0]\n", ended.stderr
    assert (bucket.list_complete_steps(), files_in(local)) == ([1], {})


@pytest.mark.before_release
@pytest.mark.needs_torch
def test_a_sharded_load_fetches_only_what_it_asks_for(bucket, linked):
    ended = run_scene("load_a_quarter_of_8_megabytes", bucket.url)
    assert ended.returncode == 0, ended.stderr
    assert 2 * 10**6 < linked.bytes["down"] < 1.2 * 2 * 10**6


@pytest.mark.before_release
@pytest.mark.parametrize(
    "scene",
    [
        "print_memory_of_700_megabytes_up_and_down",
        pytest.param("print_memory_of_a_sharded_load", marks=pytest.mark.needs_torch),
    ],
)
def test_a_transfer_needs_at_most_500_megabytes(bucket, scene):
    ended = run_scene(scene, bucket.url)
    assert ended.returncode == 0, ended.stderr
    assert int(ended.stdout) <= 500


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(claim, "BEAT_SECONDS", 0.05)
    monkeypatch.setattr(claim, "PATIENCE_SECONDS", 0.5)


def test_a_second_job_is_refused_until_the_first_has_finished(bucket, monkeypatch, impatient):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "first")
    first = Job(bucket.url).train(10)

    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "second")
    with pytest.raises(TrainingRefused, match=rf"Another job \(first\) trains in {bucket.url}"):
        Job(bucket.url).train(30)

    finish(first)
    assert bucket.list_complete_steps() == [10]
    finish(Job(bucket.url).train(20))
    assert bucket.list_complete_steps() == [10, 20]


def test_an_exception_at_a_prompt_ends_the_claim_until_the_training_goes_on(bucket, monkeypatch, impatient):
    notebook = Job(bucket.url).train(1)

    monkeypatch.setattr("sys.last_exc", KeyboardInterrupt(), raising=False)
    eventually("the claim's end", lambda: not any(map(claim.is_claim, bucket.list_objects())))

    notebook.train(2)
    assert any(map(claim.is_claim, bucket.list_objects()))
    finish(notebook)


@pytest.mark.parametrize(("killed_job", "is_awaited"), [("other", True), ("mine", False)])
def test_the_claim_of_a_killed_job_refuses_no_job(bucket, monkeypatch, caplog, impatient, killed_job, is_awaited):
    monkeypatch.setattr(claim, "SILENT_SECONDS", 1.0)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "mine")
    caplog.set_level(logging.INFO, "rdzv_core")
    bucket.write(f"_trains-{killed_job}-all.lock")

    finish(Job(bucket.url).train(10))

    assert ("may still train" in caplog.text) == is_awaited
    eventually("no claim", lambda: not any(map(claim.is_claim, bucket.list_objects())))
