"""Commands that ask for torch's own rendezvous, as ``docs/override.md`` prints them, with ``RDZV_OVERRIDE``."""

from __future__ import annotations

import os
import re
import shlex
import signal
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
from rdzv_core.runs import open_run, read_namesakes
from tests.docs.guides.reader import with_endpoint
from tests.docs.guides.shell_variables import variables_after
from tests.jobs.launcher import TRAINERS, WORKERS, Job, Node, python_path
from tests.jobs.queries import rounds, steps_in, wait_for_world
from tests.jobs.same_model import crash_worker, has_undisturbed_model
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(600)]

DOCS = Path(__file__).parents[3] / "docs"
PAGE = ((DOCS / "override.md").read_text() + (DOCS / "launchers.md").read_text()).replace("\\\n", "")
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
    """A job whose nodes have the variables of the page. Its ``--master-addr`` and port are ``job.endpoint``."""
    job = make_job("2", backend="", endpoint=f"127.0.0.1:{free_port()}", patience=180)
    path = os.pathsep.join([str(Path(sys.executable).parent), str(TRAINERS / "bin"), os.environ["PATH"]])
    job.environment = {"RDZV_OVERRIDE": redis, "RDZV_RUN_ID": job.run_id, "PATH": path, "PET_LOCAL_ADDR": "127.0.0.1"}
    return job


def command(job: Job, start: str, rank: int, *program: str) -> list[str]:
    """The page's command that begins with ``start``, for this machine."""
    line = re.search(rf"^\$ ({re.escape(start)}.*) train\.py$", PAGE, re.MULTILINE)[1]
    host, port = job.endpoint.split(":")
    line = with_endpoint(line, "node0", host).replace("$NODE_RANK", str(rank)).replace("29500", port)
    return [*shlex.split(line), *program]


def training(job: Job, pace: float = 0.02) -> list[str]:
    """A program whose workers wait as NCCL's do: only the launcher can end their wait for a lost node."""
    return [str(WORKERS / "like_nccl.py"), f"--folder={job.folder}", f"--steps={STEPS}", f"--pace={pace}", "--save=0"]


def start(job: Job, name: str, launcher: str, rank: int, *program: str, **variables: str) -> Node:
    if not launcher.startswith("torchrun"):
        variables["PYTHONPATH"] = python_path(TRAINERS)
    return job.run(name, command(job, launcher, rank, *(program or training(job))), **variables)


STATIC, DYNAMIC = "torchrun --nnodes=2 --node_rank", "torchrun --nnodes=2 --rdzv_backend=c10d"


@pytest.mark.parametrize(
    ("launcher", "store"),
    [
        (STATIC, "redis"),
        (STATIC, "c10d"),
        before_release(DYNAMIC, "redis"),
        pytest.param(DYNAMIC, "c10d", marks=pytest.mark.exhaustive),
        pytest.param(STATIC, "etcd", marks=pytest.mark.exhaustive),
        pytest.param(DYNAMIC, "folder", marks=pytest.mark.exhaustive),
        pytest.param("accelerate launch", "redis", marks=[*WITH_TRAINERS, pytest.mark.before_release]),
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
    assert other.log().count(": RDZV_OVERRIDE replaces") == 1
    assert not re.search("WARNING.*RDZV_", other.log())

    job.wait(lambda: steps_in(first, 0) > 15, "a checkpoint")
    first.kill()
    new = start(job, "new", launcher, 0)
    job.expect_to_end_well("new", "other")
    assert has_undisturbed_model(job, STEPS)
    assert new.progress("step")[0]["step"] > 10
    assert new.progress("begun")[0]["master"] != job.endpoint


@pytest.mark.before_release
def test_the_store_may_have_the_port_of_the_master(job):
    job.environment |= {"RDZV_OVERRIDE": f"c10d://{job.endpoint}", "RDZV_CONNECT_TIMEOUT": "60"}
    start(job, "first", STATIC, 0, "--no-python", "true")
    start(job, "other", STATIC, 1, "--no-python", "true", RDZV_IS_HOST="false")
    job.expect_to_end_well("first", "other")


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


def test_the_pages_lines_for_a_trainer_that_cannot_resume_end_the_job_at_a_loss_without_a_restart(job):
    exported = {"RDZV_MAX_RESTARTS": "3", "RDZV_NNODES": "1:2", "RDZV_HANG_TIMEOUT": "5m", "RDZV_STALL_TIMEOUT": "1h"}
    job.environment = variables_after("docs/override.md", "RDZV_MAX_RESTARTS=0", job.environment | exported)
    assert not {"RDZV_HANG_TIMEOUT", "RDZV_STALL_TIMEOUT"} & set(job.environment)

    job.environment |= {"RDZV_EXIT_TIMEOUT": "0"}
    first, other = (start(job, name, STATIC, rank) for rank, name in enumerate(["first", "other"]))
    wait_for_world(job, 2, "first", "other")
    first.kill()

    assert job.statuses("other") == {"other": 1}
    assert other.lives() == 1


UNTIL_A_FILE = """
import os, time
from rdzv_launcher.worker.board import find_board
assert find_board(), "the launcher hears of steps in whichever run the job is"
print("trains as", os.environ["TORCHELASTIC_RUN_ID"], flush=True)
while not os.path.exists(os.environ["END"]):
    time.sleep(0.02)
"""


@pytest.mark.before_release
def test_a_second_job_with_a_taken_id_runs_and_keeps_its_run_when_the_first_has_ended(job, capsys):
    job.environment |= {
        "RDZV_RUN_ID": "",
        "PET_RDZV_ID": "101",
        "RDZV_NNODES": "2:3",
        "RDZV_LAST_CALL_TIMEOUT": "0.1",
    }
    job.environment |= {"RDZV_SCALE_UP_DELAY": "0", "RDZV_EXIT_TIMEOUT": "0"}
    program = [str(WORKERS / "snippet.py"), UNTIL_A_FILE]
    for names, port in (("ab", free_port()), ("cd", free_port())):
        job.endpoint = f"127.0.0.1:{port}"
        nodes = [
            start(job, name, STATIC, rank, *program, END=str(job.folder / names)) for rank, name in enumerate(names)
        ]
        job.wait(lambda nodes=nodes: all("trains as 101" in node.log() for node in nodes), "the job")
    with open_run(job.environment["RDZV_OVERRIDE"], "101") as handler:
        job.wait(lambda: read_namesakes(handler.backend.history()), "the note of the second job")
    assert rdzv(["show", "101", f"--endpoint={job.environment['RDZV_OVERRIDE']}"]) == 0
    (other,) = re.findall(r"these runs: (101@\S+)\.\n", capsys.readouterr().out)
    assert rdzv(["history", "101", f"--endpoint={job.environment['RDZV_OVERRIDE']}"]) == 0
    assert other in capsys.readouterr().err
    assert f"this one is run '{other}'" in job.nodes["c"].log()

    (job.folder / "ab").touch()
    job.expect_to_end_well("a", "b")
    assert [job.nodes[name].log().count("trains as") for name in "ab"] == [1, 1], "nothing has disturbed it"
    job.nodes["d"].kill()
    new = start(job, "new", STATIC, 1, *program, END=str(job.folder / "cd"))
    job.wait(lambda: "trains as 101" in new.log(), "the replacement")
    (job.folder / "cd").touch()
    job.expect_to_end_well("c", "new")


IN_SLURM = {"SLURM_JOB_ID": "7", "SLURM_CLUSTER_NAME": "lab"}
ADOPTED = {"SLURM_JOB_ID": "7"}


def start_until_end(job: Job, name: str, rank: int, variables: dict[str, str]) -> Node:
    """Start a node that trains until the file ``end`` exists. By default, it has no run id."""
    variables = {"RDZV_RUN_ID": "", "RDZV_EXIT_TIMEOUT": "0", "END": str(job.folder / "end"), **variables}
    return start(job, name, STATIC, rank, str(WORKERS / "snippet.py"), UNTIL_A_FILE, **variables)


def wait_for_training(job: Job, run_id: str, *names: str) -> None:
    job.wait(lambda: all(f"trains as {run_id}\n" in job.nodes[name].log() for name in names), f"training in {run_id}")


@pytest.mark.parametrize("through_ssh", [{}, before_release(ADOPTED)], ids=["plain", "adopted"])
def test_with_a_run_id_a_slurm_node_meets_a_node_that_ssh_has_started(job, through_ssh):
    job.endpoint = job.endpoint.replace("127.0.0.1", "node0.invalid")

    start_until_end(job, "first", 0, IN_SLURM | {"RDZV_RUN_ID": "7"})
    start_until_end(job, "other", 1, through_ssh | {"RDZV_RUN_ID": "7"})

    wait_for_training(job, "7", "first", "other")
    (job.folder / "end").touch()
    job.expect_to_end_well()


@pytest.mark.before_release
def test_a_slurm_job_does_not_join_a_leftover_launcher_with_the_same_master(job):
    job.endpoint = job.endpoint.replace("127.0.0.1", "node0.invalid")
    leftover = start_until_end(job, "leftover", 1, {})
    job.wait(lambda: "waits for 1 more node" in leftover.log(), "the wait of the leftover launcher")

    start_until_end(job, "in-batch-script", 0, IN_SLURM)
    start_until_end(job, "under-srun", 1, IN_SLURM | {"SLURM_STEP_NUM_TASKS": "1"})

    wait_for_training(job, "slurm-lab-7", "in-batch-script", "under-srun")
    (job.folder / "end").touch()
    job.expect_to_end_well("in-batch-script", "under-srun")
    assert "trains as" not in leftover.log()


@pytest.mark.before_release
def test_nodes_of_one_job_may_have_their_own_programs_and_names_for_the_master(job):
    job.environment |= {"RDZV_RUN_ID": "", "PET_RDZV_ID": "typed"}
    start(job, "first", STATIC, 0, str(WORKERS / "snippet.py"), "pass")
    job.endpoint = job.endpoint.replace("127.0.0.1", "node0.invalid")
    start(job, "other", STATIC, 1, "--no-python", "true")
    job.expect_to_end_well()
    assert not [node for node in job.nodes.values() if "RDZV_RUN_ID" in node.log()]


@pytest.mark.before_release
def test_a_replacement_that_begins_with_an_earlier_stage_does_not_join_a_later_one(job):
    job.environment |= {"RDZV_KEEP_ALIVE_INTERVAL": "2"}
    first, other = (start(job, name, STATIC, rank) for rank, name in enumerate(["first", "other"]))
    wait_for_world(job, 2, "first", "other")
    other.kill()
    early = start(job, "early", STATIC, 1, str(WORKERS / "obedient.py"))
    changed = start(job, "changed", STATIC, 1, *training(job), "--linger=0")
    assert job.statuses("early", "changed") == {"early": 1, "changed": 1}
    assert "execute like_nccl.py, but this node would execute obedient.py" in early.log()
    assert "this node would execute it with different arguments" in changed.log()
    assert (early.lives(), changed.lives()) == (0, 0)

    start(job, "right", STATIC, 1)
    job.expect_to_end_well("first", "right")
    assert has_undisturbed_model(job, STEPS)
    assert len(re.findall("WARNING.* may overwrite or delete", first.log())) == 1


@pytest.mark.before_release
def test_a_program_that_dials_the_typed_master_gets_a_warning(job):
    host, port = job.endpoint.split(":")
    program = f"import socket; socket.create_connection(({host!r}, {port})).close(); print('is open', flush=True)\n"
    program += f"while not __import__('os').path.exists({str(job.folder / 'dial')!r}): pass\n"
    program += f"with socket.create_connection(({host!r}, {port})) as master: master.send(b'?'); master.recv(1)"

    first = start(job, "first", STATIC, 0, str(WORKERS / "snippet.py"), program)
    start(job, "other", STATIC, 1, "--no-python", "true")
    job.wait(lambda: "is open" in first.log(), "a wait for the port")
    assert "the master address on the command line" not in first.log()

    (job.folder / "dial").touch()
    job.expect_to_end_well()
    assert f"connects to {job.endpoint}, the master address on the command line" in first.log()


HANGS_ONCE = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    time.sleep(600)
dist.all_reduce(torch.ones(1))
dist.destroy_process_group()
"""


@pytest.mark.before_release
def test_two_jobs_of_one_node_end_their_hangs_side_by_side(job):
    job.environment |= {"RDZV_OVERRIDE": "redis://127.0.0.1:1", "RDZV_HANG_TIMEOUT": "3", "GLOO_SOCKET_IFNAME": "lo"}
    (job.folder / "hang.py").write_text(HANGS_ONCE)
    for name, option in (("standalone", "--standalone"), ("static", f"--master-port={free_port()}")):
        job.run(name, ["torchrun", option, "--nproc-per-node=2", str(job.folder / "hang.py")])
    job.expect_to_end_well()
    for node in job.nodes.values():
        assert "has stalled (a hang): rank 1 on 127.0.0.1 is in <module> (hang.py:5)" in node.log()


MEETS_AT_ITS_ARGUMENT = """
import os, sys, torch.distributed as dist
from progress import Progress
life = Progress().life
dist.init_process_group("gloo", sys.argv[1], rank=int(os.environ["RANK"]), world_size=2)
assert dist.TCPStore("127.0.0.1", int(sys.argv[1].split(":")[2])).add(os.environ["RANK"], 1) == 1, "an old store"
dist.barrier()
dist.destroy_process_group()
assert life, "the first round fails"
"""
RARELY = pytest.mark.exhaustive


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("launcher", "host"),
    [
        ("torchrun --master-port={port}", "127.0.0.1"),
        pytest.param("torchrun --master_addr=localhost --master_port {port}", "localhost", marks=RARELY),
        pytest.param("env PET_MASTER_PORT={port} PET_MASTER_ADDR=127.0.0.2 torchrun", "127.0.0.2", marks=RARELY),
        pytest.param("torchrun --master-port={port} --run-path --start-method=fork", "127.0.0.1", marks=RARELY),
        pytest.param("env TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 torchrun --master-port={port}", None, marks=RARELY),
        pytest.param(
            "python -m accelerate.commands.launch --multi_gpu --num_processes=2 --main_process_port={port}",
            "127.0.0.1",
            marks=[*WITH_TRAINERS, RARELY],
        ),
    ],
)
def test_one_node_has_a_new_store_at_its_typed_port_in_each_round(job, launcher, host):
    """``host`` is the workers' MASTER_ADDR; None if their variables do not come from the command."""
    port, program = job.endpoint.split(":")[1], job.folder / "train.py"
    program.write_text(f"import sys; sys.path.append({str(WORKERS)!r})" + MEETS_AT_ITS_ARGUMENT)
    job.environment |= {"RDZV_MAX_RESTARTS": "1", "PET_NPROC_PER_NODE": "2", "GLOO_SOCKET_IFNAME": "lo"}
    if "accelerate" in launcher:
        job.environment |= {"PYTHONPATH": python_path(TRAINERS)}
    node = job.run("node", [*launcher.format(port=port).split(), str(program), f"tcp://{host or 'localhost'}:{port}"])
    job.expect_to_end_well()
    assert [line["master"] == f"{host}:{port}" for line in node.progress("begun")] == [bool(host)] * 4


@pytest.mark.before_release
def test_a_second_job_of_one_node_with_the_same_port_gets_a_free_one(job):
    job.environment |= {"RDZV_MAX_RESTARTS": "0"}
    launcher = ["torchrun", f"--master-port={job.endpoint.split(':')[1]}", str(WORKERS / "snippet.py")]
    first = job.run("first", [*launcher, "import signal; signal.pause()"])
    job.wait(first.lives, "the first job")
    second, told = job.run("second", [*launcher, ""]), job.run("told", [*launcher, "", f"tcp://{job.endpoint}"])
    assert job.statuses("second", "told") == {"second": 0, "told": 1}
    assert first.progress()[0]["master"] == job.endpoint != second.progress()[0]["master"]
    assert ["cannot use port" in node.log() for node in (first, second, told)] == [False, True, True]
    assert "Pass env://" in told.log()


@pytest.mark.before_release
def test_a_launcher_that_has_registered_its_own_c10d_keeps_it(job):
    program = """if True:
        from torch.distributed.elastic.rendezvous import rendezvous_handler_registry as registry
        from torch.distributed.run import main
        registry._registry["c10d"] = lambda params: exit(42)
        main()"""
    job.run("node", [sys.executable, "-c", program, *command(job, DYNAMIC, 0, "train.py")[1:]])
    assert job.statuses() == {"node": 42}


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
    assert re.findall("RDZV_OVERRIDE.*", node.log()) == [
        "RDZV_OVERRIDE is not used: this job has one node, and no option such as RDZV_HANG_TIMEOUT."
    ]


TIMEOUTS = {"RDZV_HANG_TIMEOUT": "5m", "RDZV_STALL_TIMEOUT": "1h"}
NO_OVERRIDE = {"RDZV_OVERRIDE": "", "RDZV_RUN_ID": ""}
NAMED = "--rdzv-backend=rdzv-c10d --rdzv-endpoint=localhost:0 --rdzv-id=one"


@pytest.mark.parametrize(
    ("flags", "variables", "second_line"),
    [
        (NAMED, NO_OVERRIDE, "joins run"),
        (NAMED, NO_OVERRIDE | TIMEOUTS, "joins run"),
        ("--rdzv-backend=rdzv-c10d", NO_OVERRIDE | {"RDZV_ENDPOINT": "localhost:0", "SLURM_JOB_ID": "7"}, "joins run"),
        ("--standalone", {"RDZV_MAX_RESTARTS": "1"}, "RDZV_OVERRIDE replaces .* checkpoint"),
        ("--standalone", TIMEOUTS, "RDZV_OVERRIDE replaces .* checkpoint"),
    ],
)
def test_a_healthy_start_of_one_node_logs_three_lines(job, flags, variables, second_line):
    program = "from rdzv_core import worker; worker.progress(1)"
    node = job.run("node", ["torchrun", *flags.split(), "--no-python", sys.executable, "-c", program], **variables)
    job.expect_to_end_well()
    lines = [line for line in node.log().splitlines() if line.startswith("[rdzv]")]
    *start, _end = (line for line in lines if not re.search("wait|next round", line, re.IGNORECASE))  # a busy host
    assert len(start) == 3, "\n".join(start)
    assert all(map(re.search, ["backend 'c10d'", second_line, "Round 1 begins"], start, strict=True)), start


@pytest.mark.before_release
def test_a_launcher_that_has_configured_logging_still_shows_what_it_waits_for(job, monkeypatch, capsys):
    program = "import logging; logging.basicConfig(); from torch.distributed.run import main; main()"
    node = job.run("node", [sys.executable, "-c", program, *command(job, STATIC, 0, "train.py")[1:]])
    job.wait(lambda: "waits for 1 more node" in node.log(), "the node's wait")
    assert "RDZV_OVERRIDE replaces" in node.log()
    job.wait(lambda: "they may lack RDZV_OVERRIDE" in node.log(), "a hint")
    assert re.search("another run id.* RDZV_RUN_ID", node.log())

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


@pytest.mark.before_release
@pytest.mark.parametrize("way", ["to the parent", "to all", "to all, and ignored by the parent", "by a file"])
def test_a_notice_reaches_a_torchrun_that_is_a_child(job, way):
    job.environment |= {"RDZV_LEAVE_NOTICE": "120"}
    program, notice = [str(WORKERS / "snippet.py"), SAVES_AT_NOTICE], job.folder / "notice"
    words = [*AS_A_CHILD, *command(job, STATIC, 1, *program)]
    if "ignored" in way:
        words = [*re.search(r'(env \S+) "\$@" &', PAGE)[1].split(), *words]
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


@pytest.mark.before_release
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
