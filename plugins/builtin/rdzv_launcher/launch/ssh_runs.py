"""Finds the nodes of a Slurm job that ssh has started.

Such a node lacks Slurm's variables, so it names its run after the master. Under ``pam_slurm_adopt``, it has
``SLURM_JOB_ID`` alone, and names its run after that. It cannot know the id of the other nodes, so they must move.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from rdzv_engine.for_launcher import Job, slurm
from rdzv_launcher.launch.job_identity import typed_job
from rdzv_launcher.launch.master import Master
from rdzv_launcher.launch.override_ids import list_ids_by_alias, list_possible_ids, name_run_after


@dataclass(frozen=True, slots=True, kw_only=True)
class SshRuns:
    """The runs in which ssh may have started nodes of this job."""

    run_ids: tuple[str, ...]
    """Best first."""
    job: Job
    """What this node says of its job in these runs. It must equal what a node under ``pam_slurm_adopt`` says."""
    master_aliases: frozenset[str]

    def is_own(self, jobs: Mapping[Job, str]) -> bool:
        """Whether a run is this job's. ``jobs`` has the job of its round and that of each node, with their states."""
        # The nodes of another Slurm job may have come here too, if it has or had the same master.
        if any(job.scheduler not in ("", self.job.scheduler) for job in jobs):
            return False

        # Two trainings of one allocation may wait in one run, until one of them begins there.
        settled = [job for job, state in jobs.items() if state == "settled"]
        owners = settled or list(jobs)
        if all(self.job.needs_other_run_than(owner) for owner in owners):
            return False
        return not self._is_on_other_cluster(jobs)

    def _is_on_other_cluster(self, jobs: Collection[Job]) -> bool:
        """Whether only the master's name is the same. Two clusters with one store may each have a ``node0``."""
        if any(job.scheduler == self.job.scheduler for job in jobs):
            return False

        their_addresses = {address for job in jobs for address in job.addresses}
        are_both_known = bool(their_addresses and self.job.addresses)
        return are_both_known and self.master_aliases.isdisjoint(their_addresses)


def find_ssh_runs(run_id: str, master: Master, variables: Mapping[str, str]) -> SshRuns | None:
    """Return where else a node with this run id must look for its job; None if nowhere."""
    if run_id != slurm.read_run_id(variables):
        return None  # ssh does not change an id that the command gives
    if _is_started_by_srun(variables):
        return None  # a launcher that an earlier job has left behind must not draw this job away

    # The runs of the nodes that know least come first, because these nodes cannot move.
    run_ids = []
    if not master.is_local:
        run_ids += _list_runs_of(name_run_after(master), master, scheduler_job="")
    adopted_id = slurm.read_adopted_run_id(variables)
    if adopted_id not in ("", run_id):
        run_ids += _list_runs_of(adopted_id, master, scheduler_job=adopted_id)
    if not run_ids:
        return None

    return SshRuns(
        run_ids=tuple(run_ids),
        job=typed_job(master, adopted_id, is_named=False),
        master_aliases=frozenset(master.find_aliases()),
    )


def _is_started_by_srun(variables: Mapping[str, str]) -> bool:
    if "SLURM_PTY_PORT" in variables:  # `srun --pty bash` has only started the user's shell
        return False
    return "SLURM_STEP_NUM_TASKS" in variables


def _list_runs_of(run_id: str, master: Master, *, scheduler_job: str) -> list[str]:
    """Return the runs that a node with this id may choose, in the order in which it prefers those with its job."""
    by_alias = list_ids_by_alias(run_id, master)
    possible_ids = list_possible_ids(run_id, master, scheduler_job)
    others = [possible for possible in reversed(possible_ids) if possible not in by_alias]
    return [*others, *by_alias]
