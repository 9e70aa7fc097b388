"""Plays a job in which one launcher, the *victim*, meets an injected exception, and checks what that costs."""

from __future__ import annotations

import json
import os
import shutil
import signal
from contextlib import suppress

from tests.jobs import injector
from tests.jobs.launcher import CONF, Job, MakeJob, Node, python_path
from tests.jobs.queries import wait_for_log, with_rank, work_in_one_round

ROLES = ("rank-0", "member", "spare", "newcomer")

READS_THE_RUN = "rdzv_engine.node.follower.newcomer:_see_open_job"
"""A newcomer knows that a job runs once this place has returned."""

RUNS_A_CHECK = "rdzv_core.hooks.manager:_objection"
"""This place calls a plugin's check of the node. A check that raises is a veto, so the launcher exits with 69."""

OPTIONS = {
    **CONF,
    "fail_when_drained": "true",
    "keep_alive_max_attempt": 6,  # a busy machine should seldom cost a member its place
    "exit_timeout": 2,  # our workers do not notice a lost peer, so they never end by themselves
    "closed_ttl": 60,  # a slow node must not miss the end of the job
}


class InjectedJob:
    """A job of two members, which restarts after crashes and after a node loss while the victim's injector is armed.

    Args:
        make_job: Makes a job on a store.
        role: The victim's role, one of :data:`ROLES`.
        place: Where the victim raises the exception. If it is empty, the victim only lists the places that it calls.
        is_lasting: That place raises the exception at each later call too.
    """

    def __init__(self, make_job: MakeJob, role: str, place: str = "", *, is_lasting: bool = False) -> None:
        self._is_lasting = is_lasting
        self._role = role
        self._place = place
        self._job: Job = make_job("2", worker="advancing", max_restarts=100, conf=OPTIONS)
        self._end = self._job.folder / "end"
        self._job.arguments = [f"--until={self._end}", "--pace=0.1"]

        self._site = self._job.folder / "site"
        self._site.mkdir()
        shutil.copy(injector.__file__, self._site / "sitecustomize.py")

        self._victim: Node | None = None
        self._killed: Node | None = None
        self._round = 0
        """The last round that was seen at work."""

    @property
    def hit(self) -> str:
        """Where the exception was raised, with the callers; empty if it was not."""
        return self._read(injector.HIT)

    @property
    def called(self) -> set[str]:
        """The places that the victim has listed."""
        return set(self._read(injector.CALLED).split())

    def play(self) -> None:
        """Run the job to its end. Fail unless the victim survives or exits with 75, and the others finish the job."""
        victim = self._begin()

        for disturb in (self._crash_other_worker, self._kill_other_member, self._crash_victims_worker):
            if _is_running(victim):
                disturb()
                self._wait_for_next_round()

        # Only two nodes are left. So the victim shows in one more round that it is well, or it must make room.
        (victim.folder / injector.ARMED).unlink(missing_ok=True)
        self._crash_other_worker()
        self._wait_for_next_round()

        # Look before the job ends, because a forgotten worker would end with it.
        self._job.wait(self._has_no_stray_worker, "the end of the workers of earlier rounds")
        survivors = [node.name for node in self._job.nodes.values() if node is not self._killed]
        if not _is_running(victim):
            survivors.remove(victim.name)
            assert self.hit, self._job.story()
            statuses = (75, 69) if RUNS_A_CHECK in self.hit.splitlines() else (75,)
            assert victim.process.poll() in statuses, self._job.story()

        self._end.touch()
        self._job.expect_to_end_well(*survivors)
        self._job.wait(lambda: not list(self._job.processes()), "the end of all processes")

    # --- the steps

    def _begin(self) -> Node:
        """Start two members and a node that waits. Return the victim, with its injector armed."""
        job = self._job

        # The first node leads, and usually gets rank 0.
        first = self._start_with_injector("first", is_first_member=True)
        wait_for_log(job, first, "joins run")
        self._start_with_injector("second", is_first_member=True)
        self._wait_for_next_round()
        members = {"rank-0": with_rank(job, 0), "member": with_rank(job, 1)}

        third = self._start_with_injector("third", is_first_member=False)
        self._victim = members.get(self._role, third)
        job.wait(lambda: "is a spare" in third.log() or self.hit, "the third node")

        (self._victim.folder / injector.ARMED).touch()
        return self._victim

    def _crash_other_worker(self) -> None:
        _crash_worker(self._other_member())

    def _crash_victims_worker(self) -> None:
        assert self._victim is not None
        is_member = self._victim in self._members()
        _crash_worker(self._victim if is_member else self._other_member())

    def _kill_other_member(self) -> None:
        self._killed = self._other_member()
        self._killed.kill()

    def _wait_for_next_round(self) -> None:
        def is_at_work() -> bool:
            self._replace_victim()
            running = self._running_nodes()
            newest = max(map(_last_round, running), default=0)
            members = [node for node in running if _last_round(node) == newest]
            if newest <= self._round or not work_in_one_round(members):
                return False

            self._round = newest
            return True

        self._job.wait(is_at_work, f"two nodes at work after round {self._round}")

    def _replace_victim(self) -> None:
        """Do what a scheduler does, but only for the victim: the end of another node must stall the job."""
        has_victim_ended = self._victim is not None and not _is_running(self._victim)
        if has_victim_ended and len(self._running_nodes()) < 2 and "replacement" not in self._job.nodes:
            self._job.start("replacement")

    def _start_with_injector(self, name: str, *, is_first_member: bool) -> Node:
        """Start a launcher whose injector does nothing until it is armed."""
        is_newcomer = self._role == "newcomer" and not is_first_member
        order = {
            "place": self._place,
            "arm_after": READS_THE_RUN if is_newcomer else "",
            "is_lasting": self._is_lasting,
            "skips_trial": is_first_member,  # a node that comes to a running job needs no such help
        }
        return self._job.start(name, PYTHONPATH=python_path(self._site), **{injector.ORDER: json.dumps(order)})

    # --- questions

    def _running_nodes(self) -> list[Node]:
        return [node for node in self._job.nodes.values() if _is_running(node)]

    def _members(self) -> list[Node]:
        """The nodes of the last round that was seen at work. They may have begun a later one since."""
        return [node for node in self._running_nodes() if _last_round(node) >= self._round]

    def _other_member(self) -> Node:
        return next(node for node in self._members() if node is not self._victim)

    def _has_no_stray_worker(self) -> bool:
        members = self._members()
        return all(len(node.worker_pids()) <= (1 if node in members else 0) for node in self._job.nodes.values())

    def _read(self, name: str) -> str:
        if self._victim is None or not (self._victim.folder / name).exists():
            return ""
        return (self._victim.folder / name).read_text()


def _is_running(node: Node) -> bool:
    return node.process.poll() is None


def _last_round(node: Node) -> int:
    """The round of the node's last worker; 0 if it has had none."""
    return max((line["round"] for line in node.progress("begun")), default=0)


def _crash_worker(node: Node) -> None:
    for pid in node.worker_pids():
        with suppress(ProcessLookupError):  # its launcher has just stopped it, so a restart comes anyway
            os.kill(pid, signal.SIGKILL)
