"""Finds the id of the scheduler's job: the same on all its nodes, also on one that replaces another."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from rdzv_core.text import clean
from rdzv_engine.for_launcher import slurm

NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def read_job_id(environ: Mapping[str, str]) -> str:
    """Return the id, with its scheduler's name in front; empty if no known scheduler has started this process.

    The order matters: SkyPilot also runs on Slurm and Kubernetes, and Slurm on Kubernetes.
    """
    variables = {name: clean(value) for name, value in environ.items()}
    if task := variables.get("SKYPILOT_TASK_ID"):
        return f"skypilot-{task}"
    if job := variables.get("TRAINING_JOB_NAME"):
        return f"sagemaker-{job}"
    return slurm.read_run_id(environ) or _read_kubernetes_job(variables)


def qualified(host: str, environ: Mapping[str, str]) -> str:
    """Return a name that no other host has. In a pod, the typed one holds only in its namespace."""
    namespace = _read_namespace(environ) if environ.get("KUBERNETES_SERVICE_HOST") else ""
    return f"{host}.{namespace}" if namespace and namespace not in host.split(".")[1:] else host


def _read_kubernetes_job(variables: Mapping[str, str]) -> str:
    """Other programs set ``JOB_NAME`` too, so it counts only in a pod."""
    name, uid = variables.get("JOB_NAME", ""), variables.get("JOB_UID", "")
    if uid:
        return "-".join(filter(None, ("kubernetes", name, uid)))
    if not variables.get("KUBERNETES_SERVICE_HOST"):
        return ""
    job, _, index = variables.get("HOSTNAME", "").rpartition("-")  # the host name of a pod of an Indexed Job
    name = name or (job if index == variables.get("JOB_COMPLETION_INDEX") else "")
    return name and "-".join(filter(None, ("kubernetes", _read_namespace(variables), name)))


def _read_namespace(variables: Mapping[str, str]) -> str:
    with suppress(OSError):
        return NAMESPACE_FILE.read_text().strip()
    return variables.get("POD_NAMESPACE", "")
