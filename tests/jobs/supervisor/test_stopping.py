"""When real launchers stop their workers, how, and what a restart costs."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from rdzv_redis import RedisServer

from rdzv_core.command import main
from rdzv_core.runs import look, open_run
from rdzv_launcher.supervisor.logs import KEPT_BYTES, KEPT_ROUNDS
from tests.jobs.launcher import CONF, WORKERS, Job, MakeJob, Node, python_path
from tests.jobs.queries import history, wait_for_log
from tests.jobs.same_model import crash_worker, has_undisturbed_model, preempt, train
from tests.jobs.snippets import HEAD

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]

DEAF = "signal.signal(signal.SIGTERM, lambda *_: print('TERM', flush=True)); ready(); life or wait_for('never')"
KILLS = "Killing the processes of rank"


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with RedisServer() as server:
        yield server.endpoint


@pytest.fixture
def run(make_job: MakeJob, endpoint: str):
    """Start so many nodes, in order of rank, and wait until each worker has called ``ready()``."""

    def start(program: str, nnodes: str, nodes: int = 2, conf: dict | None = None, **settings) -> tuple[Job, ...]:
        job = make_job(nnodes, backend="redis", endpoint=endpoint, worker="snippet", **settings)
        job.arguments, job.conf = [HEAD + program], {**CONF, "keep_alive_interval": 20, **(conf or {})}
        started = [add(job) for _ in range(nodes)]
        for node in started:
            job.wait(lambda node=node: node.log().count("READY") >= job.workers_per_node, "all workers")
        return job, *started

    return start


def add(job: Job) -> Node:
    job.local_addr = f"127.0.0.{len(job.nodes) + 1}"
    return job.start("abcdef"[len(job.nodes)])


def is_led_by_rank_0(job: Job) -> bool:
    def authors() -> dict[str, str]:
        events = history(job.endpoint, job.run_id, job.backend)
        return {event["event"]: event["node_id"] for event in events if not event.get("rank")}

    job.wait(lambda: {"round_decided", "round_completed"} <= authors().keys(), "the round in the history")
    return authors()["round_decided"] == authors()["round_completed"]


# --- no next round ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("nodes", "workers"), [(2, 1), (1, 2)])
def test_rank_0_completes_its_save_after_a_peer_has_aborted_with_no_restart_left(run, nodes, workers):
    program = "ready(); wait_for('abort'); rank and os.abort(); wait_for('save'); Path('model').touch()"
    job, first, *_ = run(program, str(nodes), nodes, {"exit_timeout": 600}, workers_per_node=workers)
    (job.folder / "abort").touch()
    wait_for_log(job, first, "the workers get 600 s to end by themselves")
    (job.folder / "save").touch()
    assert set(job.statuses().values()) == {1}
    assert (job.folder / "model").exists()
    assert "rank 1 was killed by SIGABRT; no restart was left" in first.log().splitlines()[-1]


def test_the_child_of_a_crashed_worker_completes_its_save(run):
    program = "ready(); os.fork() and os._exit(1); wait_for('save'); Path('model').touch()"
    job, node = run(program, "1", 1, {"exit_timeout": 600})
    wait_for_log(job, node, "the children of the workers get 600 s")
    (job.folder / "save").touch()
    assert job.statuses() == {"a": 1}
    assert (job.folder / "model").exists()


ORPHAN = """
ready()
if os.fork():
    os._exit(1)
with open("model", "wb", buffering=0) as model:
    while not os.path.exists("enough"):
        model.write(b"w"); time.sleep({gap})
Path("complete").touch()
"""


@pytest.mark.before_release
def test_the_child_of_a_crashed_worker_outlasts_exit_timeout_while_it_writes_steadily(run):
    job, node = run(ORPHAN.format(gap=0.02), "1", 1, {"exit_timeout": 3})
    wait_for_log(job, node, "the children of the workers get 3 s")
    job.let_pass(4)
    (job.folder / "enough").touch()
    assert job.statuses() == {"a": 1}
    assert (job.folder / "complete").exists()


@pytest.mark.before_release
def test_a_failed_job_does_not_wait_for_its_monitor(run):
    job, _ = run(ORPHAN.format(gap=2), "1", 1, {"exit_timeout": 5, "kill_timeout": 0.5})
    assert job.statuses() == {"a": 1}  # a test waits for at most a minute


@pytest.mark.before_release
def test_ctrl_c_does_not_hide_a_crash_that_has_already_ended_the_job(run):
    job, first, _ = run("ready(); wait_for('crash' if rank else 'never'); sys.exit(3)", "2", conf={"exit_timeout": 600})
    (job.folder / "crash").touch()
    wait_for_log(job, first, "No next round is expected")
    first.signal(signal.SIGINT)
    job.statuses()
    with open_run(job.endpoint, job.run_id, job.backend) as handler:
        assert look(handler.backend).outcome == "failed"


def test_a_save_outlasts_exit_timeout_while_it_writes(run):
    program = """
if rank:
    ready(); wait_for("begun"); os.abort()
with open("model", "wb", buffering=0) as model:
    ready(); Path("begun").touch()
    while not os.path.exists("enough"):
        model.write(b"w"); time.sleep(0.02)
Path("complete").touch()
"""

    job, first, _ = run(program, "2", conf={"exit_timeout": 3})
    wait_for_log(job, first, "to end by themselves")
    job.let_pass(5)
    (job.folder / "enough").touch()

    assert set(job.statuses().values()) == {1}
    assert (job.folder / "complete").exists()


@pytest.mark.before_release
def test_the_cause_is_chosen_when_the_evidence_is_in(run):
    program = """
from rdzv_core import worker
ready(); wait_for("go")
if rank == 0:
    raise RuntimeError("[gloo/transport/tcp/pair.cc:547] Connection closed by peer")
wait_for("cleaned up")
raise ValueError("sample 4711 has no label")
"""

    job, victim, cause = run(program, "2", conf={"exit_timeout": 600})
    (job.folder / "go").touch()
    wait_for_log(job, cause, "to end by themselves")
    (job.folder / "cleaned up").touch()

    assert job.statuses() == {"a": 1, "b": 1}
    for node in (victim, cause):
        line = "ERROR Failed: the workers on 127.0.0.2 failed: rank 1 exited with status 1 (ValueError"
        assert line in node.log().splitlines()[-1]
    assert "sample 4711" in cause.log().splitlines()[-1]


def test_workers_wait_until_a_replacement_is_here_and_their_node_says_what_would_end_the_wait(run):
    job, first, second = run(DEAF, "2", conf={"exit_timeout": 600}, max_restarts=1)
    second.kill()
    wait_for_log(job, first, "Too few nodes are here for the next round")
    assert "TERM" not in first.log()
    add(job)
    job.expect_to_end_well("a", "c")

    job, first, second = run(DEAF, "2", conf={"exit_timeout": 0, "kill_timeout": 0}, max_restarts=1)
    second.kill()
    wait_for_log(job, first, "needs a replacement: start the same torchrun command on any machine, or end the job with")


# --- the next round waits ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("variables", "seconds"),
    [({}, 2), ({"RDZV_KILL_TIMEOUT": "0.5"}, 0.5), ({"PET_SHUTDOWN_TIMEOUT": "3"}, 3)],
)
def test_a_worker_whose_handler_does_not_end_it_is_killed_after_a_loss(run, variables, seconds):
    job, first, second = run(DEAF, "1:2", environment=variables)
    second.kill()
    job.expect_to_end_well("a")
    assert f"{KILLS} 0: they have not ended {seconds:g} s after SIGTERM" in first.log()


@pytest.mark.before_release
def test_sibling_of_a_failed_worker_is_killed_soon_although_it_writes_a_log(run):
    chatty = """
def chat():
    with open(f"log-{rank}", "a", buffering=1) as log:
        while True:
            print("waiting", flush=True); print("waiting", file=log); time.sleep(0.1)
threading.Thread(target=chat, daemon=True).start()
"""

    job, node = run(chatty + DEAF, "1", 1, workers_per_node=2, max_restarts=1)
    wait_for_log(job, node, "waiting\nwaiting\nwaiting")

    crash_worker(node)
    job.expect_to_end_well()

    assert "they have not ended 2 s after SIGTERM" in node.log()


@pytest.mark.parametrize(
    "begin",
    ["from rdzv_core import worker; worker.progress(pause=600)", "model = open('model', 'wb')"],
    ids=["pause", "file"],
)
def test_a_worker_that_saves_at_sigterm_keeps_its_time(run, begin):
    program = f"""
def save(*_):
    {begin}
    wait_for("saved")
    Path("complete").touch()
    sys.exit(1)
signal.signal(signal.SIGTERM, save); ready(); life or wait_for("never")
"""

    job, first, second = run(program, "1:2")

    second.kill()
    wait_for_log(job, first, "so it gets 30 s to end after SIGTERM")
    job.let_pass(3)
    (job.folder / "saved").touch()
    job.expect_to_end_well("a")

    assert (job.folder / "complete").exists()
    assert KILLS not in first.log()


SAVES_AFTER_ITS_STEP = """
if life:
    print("RESUMES FROM", sorted(path.name for path in Path().glob("shard-*")), flush=True)
    sys.exit()
signal.signal(signal.SIGTERM, lambda *_: Path(f"signalled-{rank}").touch())
ready(); wait_for(f"signalled-{rank}"); wait_for(f"step-{rank}"); Path(f"shard-{rank}").touch()
"""
PEER_MAY_SAVE = "The workers of a node that leaves may still be saving"


@pytest.mark.parametrize(("leaver", "conf", "status"), [(0, {}, 1), (1, {"fail_when_drained": True}, 143)])
def test_all_ranks_save_after_one_nodes_sigterm_and_the_next_round_finds_that(run, leaver, conf, status):
    job, *nodes = run(SAVES_AFTER_ITS_STEP, "1:2", conf={"kill_timeout": 0.1, **conf}, max_restarts=0)
    leaving = nodes.pop(leaver)
    (survivor,) = nodes
    leaving.signal(signal.SIGTERM)
    wait_for_log(job, survivor, PEER_MAY_SAVE)
    if status == 1:  # with fail_when_drained, a second SIGTERM would end the launcher, and cut the save off
        job.let_pass(1)
        leaving.signal(signal.SIGTERM)

    (job.folder / f"step-{1 - leaver}").touch()
    job.wait((job.folder / f"shard-{1 - leaver}").exists, "the survivor's shard")
    job.let_pass(1)  # a next round that did not wait would begin now
    (job.folder / f"step-{leaver}").touch()

    assert job.statuses() == {leaving.name: status, survivor.name: 0}
    assert "RESUMES FROM ['shard-0', 'shard-1']" in survivor.log()
    assert KILLS not in survivor.log()


@pytest.mark.before_release
@pytest.mark.parametrize("is_killed", [False, True], ids=["its worker ends", "it is killed"])
def test_a_blocked_survivor_waits_only_while_the_workers_of_the_leaving_node_live(run, is_killed):
    job, survivor, leaving = run(SAVES_AFTER_ITS_STEP, "1:2", conf={"kill_timeout": 0.1})
    leaving.signal(signal.SIGTERM)
    wait_for_log(job, survivor, PEER_MAY_SAVE)
    if is_killed:
        leaving.kill()
    else:
        (job.folder / "step-1").touch()

    job.expect_to_end_well(survivor.name)
    assert f"{KILLS} 0" in survivor.log()
    assert "not ended 30 s after SIGTERM" not in survivor.log()


def test_the_next_workers_start_when_the_whole_session_of_a_crashed_one_has_ended(run):
    program = """
import fcntl
card = open("card", "a")
fcntl.flock(card, fcntl.LOCK_EX | fcntl.LOCK_NB)
if not life and not os.fork():
    os.setpgid(0, 0); signal.signal(signal.SIGTERM, signal.SIG_IGN); ready(); wait_for("never")
life or wait_for("never")
"""

    job, node = run(program, "1", 1, {"kill_timeout": 0.2}, max_restarts=1)

    crash_worker(node)
    job.expect_to_end_well()


SHARES_MEMORY = """
import torch
from multiprocessing.shared_memory import SharedMemory

segment = SharedMemory(os.environ["TORCHELASTIC_RUN_ID"], create=True, size=1)  # fails if the last one is left
if life:
    segment.unlink()
    sys.exit()

torch.multiprocessing.set_sharing_strategy("file_system")
batch = torch.ones(1).share_memory_()
Path("shared").write_text(" ".join(map(str, Path("/dev/shm").glob(f"torch_{os.getpid()}_*"))))
signal.signal(signal.SIGTERM, signal.SIG_IGN); ready(); wait_for("never")
"""


@pytest.mark.before_release
def test_a_worker_that_needs_sigkill_leaves_no_shared_memory(run, endpoint):
    job, node = run(SHARES_MEMORY, "1", 1, {"kill_timeout": 0.2}, environment={"PET_SHUTDOWN_TIMEOUT": "1"})
    (batch,) = map(Path, (job.folder / "shared").read_text().split())
    assert main(["restart", job.run_id, f"--endpoint=redis://{endpoint}", "--yes"]) == 0
    job.expect_to_end_well()
    assert KILLS in node.log()
    job.wait(lambda: not batch.exists(), "torch's manager to delete the batch")


@pytest.mark.before_release
def test_a_daemon_outlives_a_job_that_succeeds(run):
    job, node = run("print('daemon', subprocess.Popen(['sleep', '600']).pid); ready()", "1", 1)
    job.expect_to_end_well()
    assert psutil.Process(int(node.log().partition("daemon ")[2].split()[0])).status() != psutil.STATUS_ZOMBIE


def test_a_worker_that_hangs_after_its_exception_has_failed(run):
    program = """
from rdzv_core import worker
def main():
    atexit.register(threading.Event().wait)
    raise RuntimeError("uncorrectable ECC error")
ready(); life or main()
"""

    job, node = run(program, "1", 1, {"stall_timeout": 1}, max_restarts=1)
    job.expect_to_end_well()

    assert "has failed, and does not end: rank 0 raised an exception (RuntimeError" in node.log()
    assert "It says: RuntimeError: uncorrectable ECC" in node.log()
    assert node.progress("begun")[-1]["restart_count"] == 1


@pytest.mark.before_release
def test_the_next_program_of_a_shell_has_not_failed(run):
    first, second = "from rdzv_core import worker; 1 / 0", "from rdzv_core import worker; import time; time.sleep(5)"
    runs = [f"subprocess.run([sys.executable, '-c', {code!r}])" for code in (first, second)]
    job, _ = run("; ready(); ".join(runs), "1", 1)
    job.expect_to_end_well()


@pytest.mark.before_release
def test_a_worker_that_forks_while_it_is_killed_is_not_unkillable(run):
    program = """
signal.signal(signal.SIGTERM, signal.SIG_IGN); ready()
while not life:
    os.fork() and os._exit(0) if os.path.exists("dodge") else None
    time.sleep(0.002)
"""
    program = "if not life and os.fork(): wait_for('never')" + program

    job, node = run(program, "1", 1, {"kill_timeout": 0.3}, max_restarts=1)
    (job.folder / "dodge").touch()

    crash_worker(node)
    job.expect_to_end_well()


@pytest.mark.before_release
def test_functions_that_have_returned_are_not_waited_for(run):
    program = "ready(); rank and (wait_for('returned'), 1 / 0); Path('returned').touch()"
    how = {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork", "PYTHONPATH": python_path(WORKERS)}
    job, node = run(program, "1", 1, {"exit_timeout": 600}, workers_per_node=2, environment=how)
    assert job.statuses() == {"a": 1}
    assert "rank 1 exited with status 1 (ZeroDivisionError" in node.log().splitlines()[-1]


@pytest.mark.before_release
def test_a_process_that_outlives_sigkill_takes_its_node_out(run):
    """No process is unkillable here, so the launcher's SIGKILL is lost instead."""
    path = os.pathsep.join(filter(None, [str(Path(__file__).with_name("unkillable")), os.getenv("PYTHONPATH")]))
    settings = {"workers_per_node": 2, "max_restarts": 1, "environment": {"PYTHONPATH": path}}
    job, stuck = run(DEAF, "1", 1, {"kill_timeout": 0.2}, **settings)
    job.environment, job.arguments = {}, ["pass"]
    wait_for_log(job, add(job), "is a spare")
    crash_worker(stuck)
    assert job.statuses() == {"a": 69, "b": 0}
    assert "SIGKILL has not ended these processes" in stuck.log()


# --- what a restart costs ----------------------------------------------------------------------------------------

EXITS_AT_ONCE = "ready(); life or (wait_for('peer is gone'), os._exit(1))"


@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_a_loss_costs_no_restart_although_the_workers_notice_it_first(run, tmp_path, restarts, number):
    logs = {"PET_LOG_DIR": str(tmp_path / "logs")}
    job, first, second = run(EXITS_AT_ONCE, "1:2", max_restarts=restarts, environment=logs)

    second.signal(signal.SIGSTOP)
    (job.folder / "peer is gone").touch()
    wait_for_log(job, first, "has failed: rank 0 exited with status 1")
    second.signal(number)
    second.signal(signal.SIGCONT)
    job.expect_to_end_well("a")

    assert [life["restart_count"] for life in first.progress("begun")] == [0, 1]
    assert "This node has used" not in first.log()
    assert "set max_rounds_without_progress" in first.log()
    assert {path.name for path in tmp_path.glob("logs/*/*")} == {"attempt_0", "attempt_1"}


def test_all_workers_are_told_the_restarts_of_the_job_and_temporary_logs_do_not_pile_up(run, endpoint):
    program = "print('errors:', os.environ['TORCHELASTIC_ERROR_FILE']); ready(); wait_for('never')"
    job, first = run(program, "1:2", 1, {"last_call_timeout": 0.1})
    logs, second = Path(first.log().partition("errors: ")[2].splitlines()[0]).parents[2], add(job)

    for lives in range(1, KEPT_ROUNDS + 1):
        job.wait(lambda lives=lives: (first.lives(), second.lives()) == (lives + 1, lives), "the next round")
        assert [node.progress("begun")[-1]["restart_count"] for node in (first, second)] == [lives, lives]
        assert main(["restart", job.run_id, f"--endpoint=redis://{endpoint}", "--yes"]) == 0

    job.wait(lambda: not (logs / "attempt_1").exists(), "the end of old logs")
    shared = Path(f"/proc/{first.process.pid}/maps").read_text().count("memfd:rdzv-workers")
    assert shared <= 4, "only the last two rounds may keep their memory"
    assert {path.name for path in logs.iterdir()} == {f"attempt_{count + 2}" for count in range(KEPT_ROUNDS)}


LOGS_MUCH = """
print("READY; errors:", os.environ["TORCHELASTIC_ERROR_FILE"], file=sys.stderr)
for output in (sys.stdout, sys.stderr):
    print(("." * 999 + "\\n") * 100, file=output, flush=True)
sys.exit(os.environ["RDZV_ROUND"] == "1")
"""


@pytest.mark.before_release
def test_before_a_start_only_the_temporary_logs_that_were_printed_are_cut(run):
    settings = {"max_restarts": 1, "environment": {"PET_REDIRECTS": "1", "PET_TEE": "2"}}
    job, node = run(LOGS_MUCH, "1", 1, **settings)
    assert job.statuses() == {"a": 0}
    assert node.log().count("." * 999) == 200

    first_round = Path(node.log().partition("errors: ")[2].splitlines()[0]).parent
    sizes = {log.name: log.stat().st_size for log in first_round.glob("*.log")}
    assert sizes["stderr.log"] == KEPT_BYTES
    assert sizes["stdout.log"] > 100_000


def test_each_failure_costs_one_restart(run):
    job, node = run("ready(); sys.exit(3)", "1", 1, max_restarts=2)
    assert job.statuses() == {"a": 1}
    assert [life["restart_count"] for life in node.progress("begun")] == [0, 1, 2]
    assert "ChildFailedError" in node.log()


@pytest.mark.parametrize(("how", "status"), [("SIGTERM", 143), ("close", 71)])
def test_a_pause_between_failed_rounds_can_be_ended(run, endpoint, how, status):
    job, node = run("ready(); sys.exit(3)", "1", 1, {"leave_notice": 600}, max_restarts=100)
    wait_for_log(job, node, "the next one begins in 4 s")
    if how == "close":
        assert main(["close", job.run_id, f"--endpoint=redis://{endpoint}", "--yes"]) == 0
    else:
        node.signal(signal.SIGTERM)
    assert job.statuses() == {"a": status}, job.story()


def export_while_a_node_joins(run, rank_0: str, **conf) -> tuple[Job, Node, Node]:
    """Rank 1 has left its loop, and finishes during the notice. Then rank 0 runs its line, and exits with 0."""
    program = f"""
from rdzv_core import worker
worker.notice(); ready(); wait_for(f'exported-{{rank}}' if not life else 'never')
rank or {rank_0}
"""
    job, *members = run(program, "2:3", conf={"leave_notice": 600, "last_call_timeout": 0.2, **conf})
    add(job)
    for node in members:
        wait_for_log(job, node, "waiting to join")
    (job.folder / "exported-1").touch()
    wait_for_log(job, members[1], "has finished, and waits")
    (job.folder / "exported-0").touch()
    return job, *members


@pytest.mark.before_release
def test_a_job_finishes_during_the_notice_for_a_new_node_if_no_worker_has_seen_it(run):
    job, *members = export_while_a_node_joins(run, "None")
    job.expect_to_end_well("a", "b")
    assert not [node for node in members if "Restarting" in node.log()]


@pytest.mark.before_release
def test_a_node_that_has_finished_during_a_notice_stays_for_the_next_round_despite_finish_timeout(run):
    job, *members = export_while_a_node_joins(run, "worker.notice()", finish_timeout=0.1)
    job.wait(lambda: [node.lives() for node in members] == [2, 2], "the next round")


SAVES_AT_A_NOTICE = """
from rdzv_core import worker
worker.notice(); ready()
while life or not worker.notice():
    time.sleep(0.02)
if rank == 0:
    {before}
    with open("model", "wb", buffering=0) as model:
        while not os.path.exists("enough"):
            model.write(b"w"); time.sleep(0.02)
    Path("complete").touch()
worker.saved(wait=True)
"""
SHORT_NOTICE = {"leave_notice": 3, "exit_timeout": 3, "last_call_timeout": 0.2}


def test_a_join_waits_for_the_save_that_it_has_asked_for(run):
    job, first, second = run(SAVES_AT_A_NOTICE.format(before=""), "2:3", conf=SHORT_NOTICE)
    add(job)
    wait_for_log(job, second, "leave_notice is over")
    job.let_pass(3)  # longer than a launcher waits for the end of a hard notice
    assert [node.lives() for node in (first, second)] == [1, 1]
    assert second.worker_pids(), "rank 0 may need its peers to save"

    (job.folder / "enough").touch()
    job.wait(lambda: first.lives() == 2, "the next round")
    assert (job.folder / "complete").exists()


@pytest.mark.before_release
def test_a_join_does_not_wait_longer_for_a_job_that_hangs(run):
    job, first, _ = run(SAVES_AT_A_NOTICE.format(before="wait_for('never')"), "2:3", conf=SHORT_NOTICE)
    add(job)
    wait_for_log(job, first, "nodes that have not saved in time: 1")  # a test waits for at most a minute


@pytest.mark.before_release
def test_no_pause_extends_a_preemption_although_a_join_has_come_first(run):
    program = SAVES_AT_A_NOTICE.format(before="worker.progress(pause=600); wait_for('never')")
    job, first, second = run(program, "1:3", conf={**SHORT_NOTICE, "last_call_timeout": 5})
    add(job)
    wait_for_log(job, first, "leave_notice is over")
    second.signal(signal.SIGTERM)
    assert job.statuses("b") == {"b": 143}
    wait_for_log(job, first, "got SIGTERM; nodes that have not saved in time: 1")


@pytest.mark.before_release
def test_a_survivor_saves_beyond_the_notice_after_a_member_has_died(run):
    job, first, second = run(SAVES_AT_A_NOTICE.format(before=""), "2:3", conf=SHORT_NOTICE)
    add(job)
    job.wait((job.folder / "model").exists, "the save")
    second.kill()
    wait_for_log(job, first, "leave_notice is over")
    job.let_pass(3)

    (job.folder / "enough").touch()
    job.wait(lambda: first.lives() == 2, "the next round")
    assert (job.folder / "complete").exists()


def test_a_script_that_leaves_at_its_own_news_of_a_preemption_has_not_finished(run, tmp_path):
    program = "from rdzv_core import worker; worker.notice(); ready(); life or wait_for('saved')"
    job, node = run(program, "1", 1, {"leave_notice": 600, "notice_command": f"test -e {tmp_path}/preempted"})
    (tmp_path / "preempted").touch()
    wait_for_log(job, node, "its notice_command says")
    (job.folder / "saved").touch()
    wait_for_log(job, node, "so they have not finished")


@pytest.mark.before_release
def test_a_job_that_only_loses_nodes_gets_nowhere(run):
    job, first, *others = run("ready(); wait_for('never')", "1:3", 3, {"max_rounds_without_progress": 2})
    for lives, lost in enumerate(others, 1):
        job.wait(lambda lives=lives: first.lives() == lives, "the next round")
        lost.kill()
    assert job.statuses("a") == {"a": 70}
    assert "ERROR Failed: lost: 127.0.0.3" in first.log().splitlines()[-1]
    assert "(max_rounds_without_progress)" in first.log().splitlines()[-1]


@pytest.mark.parametrize(
    ("number", "leads"),
    [(signal.SIGKILL, False), (signal.SIGINT, False), (signal.SIGINT, True)],
    ids=["killed", "Ctrl-C", "Ctrl-C on the leader"],
)
def test_a_job_of_fixed_size_without_restarts_fails_when_a_node_vanishes(run, number, leads):
    """The leader closes the run, and knows only of its own Ctrl-C."""
    job, *nodes = run("ready(); wait_for('never')", "2", conf={"exit_timeout": 0})
    rank = 0 if is_led_by_rank_0(job) == leads else 1
    nodes[rank].signal(number)
    survivor = nodes[1 - rank]
    assert job.statuses(survivor.name) == {survivor.name: 1}
    cause = "a node was stopped with Ctrl-C" if leads else f"lost: 127.0.0.{rank + 1} (rank {rank})"
    assert f"ERROR Failed: {cause}; with --max-restarts=0" in survivor.log().splitlines()[-1]


@pytest.mark.before_release
@pytest.mark.parametrize("victim", [0, 1])
def test_after_sigterm_it_waits_for_a_replacement(run, victim):
    job, *nodes = run("ready(); wait_for('replaced')", "2", conf={"exit_timeout": 0})
    leaving = nodes.pop(victim)
    preempt(leaving)
    wait_for_log(job, nodes[0], "needs a replacement")
    (job.folder / "replaced").touch()
    job.expect_to_end_well(nodes[0].name, add(job).name)


# --- the same model ----------------------------------------------------------------------------------------------


@pytest.mark.before_release
@pytest.mark.parametrize("moment", ["step", "saves"])
@pytest.mark.parametrize("fault", [Node.kill, preempt, crash_worker])
def test_a_job_ends_with_the_same_model(make_job: MakeJob, endpoint: str, fault, moment):
    job = make_job("1:2", backend="redis", endpoint=endpoint, workers_per_node=2, max_restarts=1)
    job.conf = {**CONF, "keep_alive_interval": 20}
    train(job, 60)
    first, second = add(job), add(job)
    job.wait(lambda: len(first.progress(moment)) >= (30 if moment == "step" else 2), moment)
    fault(first)
    job.expect_to_end_well(second.name)
    assert has_undisturbed_model(job, 60)
