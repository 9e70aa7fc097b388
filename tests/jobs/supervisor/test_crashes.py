"""Unchanged scripts crash as users of torchrun have reported. Each node's last line must say why."""

from __future__ import annotations

import json
import re

import pytest

from tests.jobs.launcher import Job, Node, python_path
from tests.jobs.own_addresses import STEADY, start
from tests.jobs.queries import history, rdzv, wait_for_log, wait_until_all_say
from tests.jobs.snippets import HEAD, LOSES_ITS_PEER
from tests.tiers import before_release

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.parametrize("job_over_any_store", ["redis"], indirect=True),
]

WITH_GLOO = """
import datetime, torch, torch.distributed as dist
from torch.utils.data import DataLoader
def load(collate): list(DataLoader(["0007.jpg"], num_workers=1, multiprocessing_context="fork", collate_fn=collate))
dist.init_process_group("gloo")
dist.barrier()
"""


@pytest.fixture
def run(job_over_any_store, tmp_path):
    """Start a script on so many hosts. Rank 1 is on 127.0.0.2."""

    def run(program: str, *, hosts: int = 2, restarts: int = 0, **conf: object) -> Job:
        (tmp_path / "train.py").write_text(HEAD + program)
        job = job_over_any_store(f"1:{hosts}", worker=str(tmp_path / "train"), max_restarts=restarts)
        job.conf = {**STEADY, **conf}
        for name in "ab"[:hosts]:
            start(job, name)
        return job

    return run


def last_line(node: Node) -> str:
    return [line for line in node.log().splitlines() if line.startswith("[rdzv]")][-1]


def expect_everywhere(job: Job, pattern: str) -> None:
    assert all(job.statuses().values())
    texts = [last_line(node) for node in job.nodes.values()]
    texts += [rdzv(job.endpoint, job.backend, command, job.run_id) for command in ("show", "history")]
    for text in texts:
        assert re.search(pattern, text), job.story()


@pytest.mark.parametrize(
    ("crash", "error", "message"),
    [
        ("open('logs/run.log', 'a')", "FileNotFoundError: No such file or directory", "logs/run.log"),
        before_release("raise RuntimeError('CUDA error: invalid device ordinal')", "RuntimeError: .*ordinal", "CUDA"),
        before_release("Path('/dev/full').write_text('model')", "OSError: No space left on device", "Errno 28"),
        before_release("load(lambda names: open(names[0]))", "FileNotFoundError: No such file", "0007.jpg"),
        before_release("load(lambda _: os.kill(os.getpid(), 9))", "RuntimeError: ", "DataLoader worker"),
        before_release("torch.nn.Linear(1, 1, depth=3)", "TypeError", "depth"),
    ],
    ids=["no folder", "too few GPUs", "full disk", "no file", "killed loader", "wrong argument"],
)
def test_all_nodes_name_host_rank_and_exception(run, crash, error, message):
    """The clean-up lets the victim fail first."""
    job = run(f"{WITH_GLOO}try:\n    if rank == 1: {crash}\n    dist.barrier()\nfinally: dist.destroy_process_group()")

    expect_everywhere(job, rf"the workers on 127.0.0.2 failed: rank 1 [\w ]+ \({error}.* at train.py:\d+\)")
    own_words = rf"Rank 1 raised its exception at \S+/train.py:\d+\. It says: .*{message}.* The traceback is in /"
    assert re.search(own_words, last_line(job.nodes["b"]))
    last_error = error.removesuffix(": ")  # a loader's last exception has no known phrase, but its cause has one
    assert re.search(rf"traceback :( +File .*\n)+ +{last_error}", job.nodes["b"].log())  # torch's report
    assert "raised its exception" not in last_line(job.nodes["a"])


@pytest.mark.before_release
def test_last_line_names_the_aborted_rank_and_not_its_victim(run):
    job = run(f"{WITH_GLOO}if rank == 1: os.abort()\ndist.barrier()")
    expect_everywhere(job, "the workers on 127.0.0.2 failed: rank 1 was killed by SIGABRT;")


@pytest.mark.before_release
def test_barrier_timeout_is_reported_as_a_lost_peer(run):
    group = "group = dist.new_group(timeout=datetime.timedelta(seconds=5))\n"
    job = run(WITH_GLOO + group + "dist.barrier(group) if rank else time.sleep(600)", exit_timeout=1)
    expect_everywhere(job, "the workers on 127.0.0.2 lost a peer: rank 1 .*Timed out")
    assert "Rank 1 raised its exception" in last_line(job.nodes["b"])


@pytest.mark.before_release
def test_an_exception_is_named_although_its_worker_hangs_at_exit_and_the_waiter_is_aborted(run):
    """As with NCCL."""
    hangs = "atexit.register(time.sleep, 600); atexit.register(Path('raised').touch); raise KeyError('loss')"
    job = run(f"if rank == 1: {hangs}\nwait_for('raised'); os.abort()", exit_timeout=1)
    expect_everywhere(job, r"the workers on 127.0.0.2 failed: rank 1 raised an exception \(KeyError at train.py:\d+\);")


@pytest.mark.before_release
@pytest.mark.parametrize("crash", ["sys.exit(1)", "raise KeyError('loss')"])
def test_no_host_is_drained_for_what_the_default_hooks_record(run, crash):
    program = f"if life: sys.exit()\nready()\nif rank == 1: wait_for('failing-0'); {crash}{LOSES_ITS_PEER}"
    job = run(program, restarts=1, drain_bad_nodes=True, max_node_failures=1)
    wait_until_all_say(job, "READY")
    (job.folder / "failing-0").touch()

    job.expect_to_end_well()
    (failure,) = [event for event in history(job.endpoint, job.run_id, job.backend) if event["event"] == "node_failed"]
    assert failure["reason"].startswith("the workers on 127.0.0.2 failed: rank 1 exited with status 1")
    assert failure["host"] == ""


@pytest.mark.before_release
def test_a_job_without_progress_names_the_exception_and_quotes_it_on_its_node(run):
    job = run("raise ValueError('a long text, ' * 12 + 'the end')", restarts=9, max_rounds_without_progress=1)
    expect_everywhere(job, r"\(ValueError at train.py:\d+\).*without progress")
    assert any("a long text, the end" in last_line(node) for node in job.nodes.values())


@pytest.mark.before_release
def test_a_launcher_without_the_supervisor_stores_no_message(run):
    imports = "from torch.distributed.elastic.multiprocessing.errors import record"
    job = run(f"{imports}\n@record\ndef main(): raise OSError('patient 7')\nmain()", hosts=1, supervise=False)
    expect_everywhere(job, r"\(OSError in main at train.py:\d+\); no restart")


def test_record_exceptions_false_keeps_the_exception_out_of_the_store(run):
    job = run("raise KeyError('patient 7')", hosts=1, record_exceptions=False)
    expect_everywhere(job, "rank 0 exited with status 1;")


@pytest.mark.before_release
def test_a_script_in_another_folder_with_hidden_output_shows_its_error_and_no_secret(
    job_over_any_store, tmp_path, monkeypatch
):
    program = "os.mkdir('output'); os.chdir('output')\nraise OSError(f'the hub refuses {os.environ[\"HUB_TOKEN\"]}')"
    (tmp_path / "train.py").write_text(HEAD + program)
    monkeypatch.chdir(tmp_path)
    job = job_over_any_store("1", fork_server=None, environment={"HUB_TOKEN": "Zq8xW3vT1rLm"})
    store = ["--rdzv-backend=redis", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    node = job.run("a", ["torchrun", *store, "--log-dir=logs", "--redirects=3", "train.py"])

    expect_everywhere(job, r"\(OSError at train.py:\d+\)")
    assert "It says: OSError: the hub refuses ***" in last_line(node)
    assert "Zq8xW3vT1rLm" not in node.log()
    assert "no error file defined" not in node.log()
    assert not list((job.folder / "output").iterdir())


@pytest.mark.before_release
def test_the_error_file_of_the_launcher_gets_the_name_and_no_message(job_over_any_store, tmp_path):
    (tmp_path / "train.py").write_text("raise OSError('abcdef123456')")
    job = job_over_any_store("1", worker=str(tmp_path / "train"))
    job.start("a", TORCHELASTIC_ERROR_FILE=str(tmp_path / "error.json"))

    assert job.statuses() == {"a": 1}
    error = json.loads((tmp_path / "error.json").read_text())["message"]
    assert error["message"] == "OSError at train.py:1"
    assert 'train.py", line 1, in <module>' in error["extraInfo"]["py_callstack"]
    assert "abcdef123456" not in (tmp_path / "error.json").read_text()


@pytest.mark.before_release
def test_a_warm_module_records_its_exception(job_over_any_store, tmp_path):
    (tmp_path / "train.py").write_text(HEAD + "wait_for('go')\nraise KeyError(life)")
    job = job_over_any_store("1", environment={"PYTHONPATH": python_path(tmp_path), "RDZV_WARM_WORKERS": "true"})
    store = ["--rdzv-backend=redis", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    node = job.run("a", ["torchrun", *store, "--max-restarts=1", "-m", "train"])
    wait_for_log(job, node, "Local rank 0 starts")
    job.wait(lambda: "is ready" in node.log().partition("Local rank 0 starts")[2], "the next standby")
    (job.folder / "go").touch()

    expect_everywhere(job, r"\(KeyError at train.py:\d+\)")
    assert "It says: KeyError: 1." in last_line(node)
    assert "starts warm" in node.log()
    assert "sitecustomize" not in node.log(), "the standby waits before the script's imports"
