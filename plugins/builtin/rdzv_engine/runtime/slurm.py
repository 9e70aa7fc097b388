"""What Slurm's variables say about this node and its job."""

from __future__ import annotations

from collections.abc import Mapping

from rdzv_core.text import clean
from rdzv_engine.machine.state.record import LONGEST_DOMAIN


def read_run_id(environ: Mapping[str, str]) -> str:
    """Return an id that a requeued job keeps, and that differs between the tasks of an array and between clusters."""
    job = _read_job_id(environ)
    if not job:
        return ""
    cluster = _variable(environ, "SLURM_CLUSTER_NAME")
    return f"slurm-{cluster}-{job}" if cluster else f"slurm-{job}"


def read_step(environ: Mapping[str, str]) -> tuple[str, int]:
    """Return the id of the ``srun`` that has started this process, and its number of tasks; 1 without Slurm."""
    tasks = _variable(environ, "SLURM_STEP_NUM_TASKS")
    task_count = int(tasks) if tasks.isdecimal() else 1
    return _variable(environ, "SLURM_STEP_ID"), task_count


def read_switch(environ: Mapping[str, str]) -> str:
    """Return the switches that lead to this node. Slurm names them, and then the node: ``spine.leaf.node``."""
    switches, _, _node = _variable(environ, "SLURM_TOPOLOGY_ADDR").rpartition(".")
    return switches[-LONGEST_DOMAIN:]  # if it is too long, keep the switches next to the node


def numbers_all_nodes(environ: Mapping[str, str], run_id: str, max_nodes: int) -> bool:
    """Whether each node of the run has its own ``SLURM_NODEID``.

    Each ``srun`` counts its hosts from 0. So one ``srun`` must start all nodes, one on each host. The run must also be
    named after the job: other jobs may join a run with any other id.
    """
    hosts = _variable(environ, "SLURM_STEP_NUM_NODES")
    tasks = _variable(environ, "SLURM_STEP_NUM_TASKS")
    has_one_task_per_host = hosts.isdecimal() and hosts == tasks
    if not has_one_task_per_host or int(hosts) < max_nodes:
        return False
    return run_id in (read_run_id(environ), _read_job_id(environ))


def _read_job_id(environ: Mapping[str, str]) -> str:
    array = _variable(environ, "SLURM_ARRAY_JOB_ID")
    task = _variable(environ, "SLURM_ARRAY_TASK_ID")
    return f"{array}_{task}" if array and task else _variable(environ, "SLURM_JOB_ID")


def _variable(environ: Mapping[str, str], name: str) -> str:
    return clean(environ.get(name, ""))
