"""Commands that ask for torch's own rendezvous, as ``docs/launchers.md`` prints them, with ``RDZV_OVERRIDE``."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer

from rdzv_core.command import main as rdzv
from rdzv_core.kit.servers import free_port
from tests.jobs.launcher import TRAINERS, WORKERS, Job, Node
from tests.jobs.looking import rounds, steps_in, wait_for_world
from tests.jobs.same_model import crash_worker, has_undisturbed_model

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = (Path(__file__).parents[2] / "docs" / "launchers.md").read_text().replace("\\\n", "")
STEPS = 200
WITH_TRAINERS = (pytest.mark.needs_trainers,)
AS_A_CHILD = [sys.executable, "-c", "import subprocess, sys; subprocess.run(sys.argv[1:], check=True)"]
"""As LLaMA-Factory and ms-swift run torchrun."""


@pytest.fixture
def redis() -> Iterator[str]:
    with RedisServer() as server:
        yield f"redis://127.0.0.1:{server.port}"


@pytest.fixture
def etcd() -> Iterator[str]:
    with EtcdServer() as server:
        yield f"etcd://{server.endpoint}"


@pytest.fixture
def job(make_job, redis) -> Job:
    """A job whose nodes have the variables of the page. Its typed master is ``job.endpoint``."""
    job = make_job("2", backend="", endpoint=f"127.0.0.1:{free_port()}", patience=180)
    path = os.pathsep.join([str(Path(sys.executable).parent), str(TRAINERS / "bin"), os.environ["PATH"]])
    job.environment = {"RDZV_OVERRIDE": redis, "RDZV_RUN_ID": job.run_id, "PATH": path, "PET_LOCAL_ADDR": "127.0.0.1"}
    return job


def command(job: Job, start: str, rank: int, *program: str) -> list[str]:
    """The page's command that begins with ``start``, for this machine."""
    line = re.search(rf"^\$ ({re.escape(start)}.*) train\.py$", PAGE, re.MULTILINE)[1]
    host, port = job.endpoint.split(":")
    line = line.replace("$NODE_RANK", str(rank)).replace("node0", host).replace("29500", port)
    return [*shlex.split(line), *program]


def training(job: Job, pace: float = 0.02) -> list[str]:
    """A program whose workers wait as NCCL's do: only the launcher can end their wait for a lost node."""
    return [str(WORKERS / "like_nccl.py"), f"--folder={job.folder}", f"--steps={STEPS}", f"--pace={pace}", "--save=0"]


def start(job: Job, name: str, launcher: str, rank: int, *program: str, **variables: str) -> Node:
    if not launcher.startswith("torchrun"):
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(TRAINERS)]))
    return job.run(name, command(job, launcher, rank, *(program or training(job))), **variables)


STATIC, DYNAMIC = "torchrun --nnodes=2 --node_rank", "torchrun --nnodes=2 --rdzv_backend=c10d"


@pytest.mark.parametrize(
    ("launcher", "store"),
    [
        (STATIC, "redis"),
        (STATIC, "c10d"),
        (DYNAMIC, "redis"),
        pytest.param(DYNAMIC, "c10d", marks=pytest.mark.exhaustive),
        pytest.param(STATIC, "etcd", marks=pytest.mark.exhaustive),
        pytest.param(DYNAMIC, "folder", marks=pytest.mark.exhaustive),
        pytest.param("accelerate launch", "redis", marks=WITH_TRAINERS),
        pytest.param("accelerate launch", "folder", marks=[*WITH_TRAINERS, pytest.mark.exhaustive]),
        pytest.param("fabric run", "redis", marks=[*WITH_TRAINERS, pytest.mark.exhaustive]),
    ],
)
def test_an_unchanged_command_survives_the_loss_of_node_0(job, launcher, store, request):
    without_server = {"c10d": "c10d", "folder": str(job.folder / "rdzv")}
    job.environment |= {"RDZV_OVERRIDE": without_server.get(store) or request.getfixturevalue(store)}
    job.environment |= {"RDZV_ID": "theirs", "RDZV_BACKEND": "c10d", "RDZV_ENDPOINT": "theirs:1", "RDZV_PORT": "1"}
    if store == "c10d":
        job.environment |= {"RDZV_RUN_ID": "", "RDZV_KEEP_ALIVE_INTERVAL": "2"}
    other, first = start(job, "other", launcher, 1, RDZV_IS_HOST="false"), start(job, "first", launcher, 0)
    wait_for_world(job, 2, "first", "other")
    if launcher != DYNAMIC:
        assert (rounds(first), rounds(other)) == ([(0, 2)], [(1, 2)])
    assert other.log().count("INFO rdzv-core ...: RDZV_OVERRIDE replaces") == 1
    assert not re.search("WARNING.*RDZV_", other.log())

    job.wait(lambda: steps_in(first, 0) > 15, "a checkpoint")
    first.kill()
    new = start(job, "new", launcher, 0)
    job.expect_to_end_well("new", "other")
    assert has_undisturbed_model(job, STEPS)
    assert new.progress("step")[0]["step"] > 10
    assert new.progress("begun")[0]["master"] != job.endpoint


def test_variables_allow_a_range_and_restarts_and_win_over_ids_that_differ(job):
    job.environment |= {"RDZV_NNODES": "1:2", "RDZV_MAX_RESTARTS": "1", "RDZV_LAST_CALL_TIMEOUT": "120"}
    first, other = (start(job, name, STATIC, rank, PET_RDZV_ID=name) for rank, name in enumerate(["first", "other"]))
    wait_for_world(job, 2, "first", "other")
    first.kill()
    wait_for_world(job, 1, "other")
    crash_worker(other)
    job.expect_to_end_well("other")
    assert has_undisturbed_model(job, STEPS)
    assert "used 1 of its 1 restarts" in other.log()


def test_a_job_that_asks_for_no_restart_fails_at_a_loss(job):
    job.environment |= {"RDZV_MAX_RESTARTS": "0", "RDZV_EXIT_TIMEOUT": "0"}
    first, _ = (start(job, name, STATIC, rank) for rank, name in enumerate(["first", "other"]))
    wait_for_world(job, 2, "first", "other")
    first.kill()
    assert job.statuses("other") == {"other": 1}


def test_two_jobs_with_one_typed_id_do_not_mix_on_a_shared_store(job):
    job.environment |= {"RDZV_RUN_ID": "", "PET_RDZV_ID": "101", "RDZV_KEEP_ALIVE_INTERVAL": "2"}
    for rank, name in enumerate("ab"):
        start(job, name, STATIC, rank, *training(job, pace=1), f"--linger={rank}")  # each has its own arguments
    wait_for_world(job, 2, *"ab")
    job.endpoint = f"127.0.0.2:{free_port()}"
    stranger = start(job, "stranger", STATIC, 0, str(WORKERS / "obedient.py"))
    assert job.statuses("stranger") == {"stranger": 1}
    assert "RDZV_RUN_ID" in stranger.log().splitlines()[-1]
    assert [job.nodes[name].lives() for name in ("a", "b", "stranger")] == [1, 1, 0]


def test_two_trainings_of_one_slurm_job_do_not_share_a_first_round(job):
    job.environment |= {"RDZV_RUN_ID": "", "SLURM_JOB_ID": "77"}
    endpoints = {"a": job.endpoint, "b": f"127.0.0.1:{free_port()}"}
    for rank, name in enumerate("ab"):
        job.endpoint = endpoints[name]
        start(job, name, STATIC, rank)
    job.wait(lambda: any(node.process.poll() for node in job.nodes.values()), "a refusal")
    refused, staying = sorted(job.nodes.values(), key=lambda node: node.process.poll() is None)
    assert "belongs to a command with the endpoint" in refused.log()
    assert refused.lives() == 0

    job.endpoint = endpoints[staying.name]
    start(job, "partner", STATIC, "ab".index(refused.name))
    job.expect_to_end_well(staying.name, "partner")
    assert job.nodes["partner"].lives() == 1


def test_nodes_of_one_job_may_have_their_own_programs_and_names_for_the_master(job):
    job.environment |= {"RDZV_RUN_ID": "", "PET_RDZV_ID": "typed"}
    start(job, "first", STATIC, 0, str(WORKERS / "snippet.py"), "pass")
    job.endpoint = job.endpoint.replace("127.0.0.1", "node0.invalid")
    start(job, "other", STATIC, 1, "--no-python", "true")
    job.expect_to_end_well()
    assert not [node for node in job.nodes.values() if "RDZV_RUN_ID" in node.log()]


def test_a_replacement_that_begins_with_an_earlier_stage_does_not_join_a_later_one(job):
    first, other = (start(job, name, STATIC, rank) for rank, name in enumerate(["first", "other"]))
    wait_for_world(job, 2, "first", "other")
    other.kill()
    early = start(job, "early", STATIC, 1, str(WORKERS / "obedient.py"))
    assert job.statuses("early") == {"early": 1}
    assert "run like_nccl.py, and this node would run obedient.py" in early.log()
    assert early.lives() == 0

    changed = start(job, "changed", STATIC, 1, *training(job), "--linger=0")
    job.expect_to_end_well("first", "changed")
    assert has_undisturbed_model(job, STEPS)
    assert ["other arguments" in node.log() for node in (first, changed)] == [False, True]


@pytest.mark.parametrize("launcher", [STATIC, DYNAMIC])
def test_a_program_that_is_told_the_typed_master_is_refused(job, launcher):
    node = start(job, "node", launcher, 0, "train.py", f"--dist-url=tcp://{job.endpoint}")
    assert job.statuses() == {"node": 1}
    assert "Pass env://" in node.log().splitlines()[-1]


@pytest.mark.parametrize(
    ("variables", "said"),
    [
        ({"RDZV_RUN_ID": ""}, "RDZV_OVERRIDE needs a run id"),
        ({"RDZV_OVERRIDE": "nostore://127.0.0.1"}, "RDZV_OVERRIDE cannot work. There is no backend named 'nostore'"),
        ({"RDZV_OVERRIDE": "redis://me:secret@127.0.0.1:port"}, "RDZV_OVERRIDE cannot work. The rendezvous endpoint"),
    ],
)
def test_a_variable_that_cannot_work_ends_the_launch(job, variables, said):
    node = start(job, "node", STATIC, 0, **variables)
    assert job.statuses() == {"node": 1}
    assert said in node.log().splitlines()[-1]
    assert not re.search("Traceback|secret", node.log())


def test_a_job_of_one_node_and_a_launcher_in_a_worker_keep_torchs_rendezvous(job):
    report = "import os; print('inner round:', os.environ.get('RDZV_ROUND'), 'of', os.environ['TORCHELASTIC_RUN_ID'])"
    inner = ["--no-python", "torchrun", "--nnodes=1:2", "--rdzv_backend=c10d", "--rdzv_id=inner"]
    inner += [f"--rdzv_endpoint={job.endpoint}", "--rdzv_conf=last_call_timeout=1", "--no-python"]
    node = job.run("node", ["torchrun", "--standalone", *inner, sys.executable, "-c", report])
    job.expect_to_end_well()
    assert "inner round: None of inner" in node.log()
    assert re.findall("RDZV_OVERRIDE.*", node.log()) == ["RDZV_OVERRIDE is not used: this job has one node."]


def test_without_the_variable_torch_loads_nothing_of_the_core_and_keeps_its_registry():
    program = """if True:
        import sys, torch.distributed.run
        from torch.distributed.elastic.rendezvous import rendezvous_handler_registry as registry
        print("rdzv_core" in sys.modules, "create_handler" in vars(registry))"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["False", "False"]


def test_a_launcher_that_has_configured_logging_still_shows_what_it_waits_for(job, monkeypatch, capsys):
    program = "import logging; logging.basicConfig(); from torch.distributed.run import main; main()"
    node = job.run("node", [sys.executable, "-c", program, *command(job, STATIC, 0, "train.py")[1:]])
    job.wait(lambda: "waits for 1 more node" in node.log(), "the node's wait")
    assert "RDZV_OVERRIDE replaces" in node.log()

    monkeypatch.setenv("RDZV_OVERRIDE", job.environment["RDZV_OVERRIDE"])
    assert rdzv(["show", job.run_id]) == 0
    assert "waits for 1 more" in capsys.readouterr().out


SAVES_AT_NOTICE = """
import os, time
from rdzv_core import worker
print("trains", flush=True)
while not worker.notice():
    time.sleep(0.02)
time.sleep(2)  # a save that outlasts the echo of a SIGTERM
print("has saved", flush=True)
worker.saved(wait=True)
"""


@pytest.mark.parametrize("way", ["to the parent", "to all", "to all, and ignored by the parent", "by a file"])
def test_a_notice_reaches_a_torchrun_that_is_a_child(job, way):
    job.environment |= {"RDZV_LEAVE_NOTICE": "120"}
    program, notice = [str(WORKERS / "snippet.py"), SAVES_AT_NOTICE], job.folder / "notice"
    words = [*AS_A_CHILD, *command(job, STATIC, 1, *program)]
    if "ignored" in way:
        words = [*re.search(r"srun (env \S+) llamafactory-cli", PAGE)[1].split(), *words]
    watch = re.search(r"RDZV_NOTICE_COMMAND, value: (.*) }", PAGE)[1].replace("/tmp/notice", str(notice))
    staying, leaving = start(job, "a", STATIC, 0, *program), job.run("b", words, RDZV_NOTICE_COMMAND=watch)
    job.wait(lambda: all("trains" in node.log() for node in (staying, leaving)), "the training")

    parent = psutil.Process(leaving.process.pid)
    (torchrun,) = parent.children()
    targets = {"to the parent": [parent], "by a file": []}.get(way, [*parent.children(recursive=True), parent])
    for process in targets:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal.SIGTERM)
    if way == "by a file":
        notice.touch()
    job.wait(lambda: has_ended(torchrun), "the end of the child")
    assert all("has saved" in node.log() for node in (staying, leaving)), job.story()
    assert staying.process.poll() is None


def has_ended(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.parametrize(
    "parent",
    [
        ["sh", "-c", '"$@" & wait', "sh"],
        [sys.executable, "-c", "import subprocess, sys; subprocess.run(sys.argv[1:], start_new_session=True)"],
        [sys.executable, "-c", "import subprocess, sys, time; subprocess.Popen(sys.argv[1:]); time.sleep(600)"],
    ],
    ids=["a shell", "a program that detaches it", "a program that does not wait for it"],
)
def test_the_end_of_another_parent_is_no_notice(job, parent):
    job.environment |= {"RDZV_LEAVE_NOTICE": "120", "RDZV_NNODES": "1"}
    node = job.run("node", [*parent, *command(job, STATIC, 0, *training(job))])
    job.wait(lambda: steps_in(node, 0), "the training")
    (torchrun,) = psutil.Process(node.process.pid).children()
    node.process.kill()
    job.wait(lambda: has_ended(torchrun), "the end of the job")
    assert has_undisturbed_model(job, STEPS)
    assert "counts as SIGTERM" not in node.log()
