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
    """In a Kubernetes pod, append the pod's namespace to a host name that lacks it.

    Without the namespace, the same name may mean different hosts.
    """
    if not _is_in_pod(environ):
        return host

    namespace = _read_namespace(environ)
    domains = host.split(".")[1:]
    if not namespace or namespace in domains:
        return host
    return f"{host}.{namespace}"


def _is_in_pod(variables: Mapping[str, str]) -> bool:
    return bool(variables.get("KUBERNETES_SERVICE_HOST"))


def _read_kubernetes_job(variables: Mapping[str, str]) -> str:
    """Return the id of the pod's Job; empty if it is not known. The pod's manifest may set JOB_NAME and JOB_UID."""
    name = variables.get("JOB_NAME", "")
    uid = variables.get("JOB_UID", "")
    if uid:  # it is unique by itself, so the id needs no namespace
        return _join_parts("kubernetes", name, uid)

    # Other programs set JOB_NAME too, so it counts only in a pod.
    if not _is_in_pod(variables):
        return ""
    if not name:
        name = _read_name_of_indexed_job(variables)
    if not name:
        return ""
    return _join_parts("kubernetes", _read_namespace(variables), name)  # a name is unique only in its namespace


def _read_name_of_indexed_job(variables: Mapping[str, str]) -> str:
    """A pod of an Indexed Job has the host name ``JOB-INDEX``. For any other pod, the result is empty."""
    job, _, index = variables.get("HOSTNAME", "").rpartition("-")
    return job if index == variables.get("JOB_COMPLETION_INDEX") else ""


def _join_parts(*parts: str) -> str:
    return "-".join(part for part in parts if part)


def _read_namespace(variables: Mapping[str, str]) -> str:
    with suppress(OSError):  # a pod need not mount its service account
        return NAMESPACE_FILE.read_text().strip()
    return variables.get("POD_NAMESPACE", "")
