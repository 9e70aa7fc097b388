"""What a pod knows of itself without a request: from its token and its environment."""

from __future__ import annotations

import base64
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from uuid import UUID

import msgspec

from rdzv_core.text import clean, show

from .credentials import ServiceAccount
from .objects import Owner
from .target import Target

logger = logging.getLogger("rdzv_core.k8s")

_MOST_PODS = 100_000
"""Of one Indexed Job at a time."""
_NAME_START = 58
_RANDOM_END = 5
"""A Job names a pod with up to ``_NAME_START`` characters, and then so many random ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """Who this process is in the cluster. Each part may be unknown."""

    pod: Owner | None = None
    run_owner: Owner | None = None
    """The owner of the run's objects: the Job, or else the service account."""
    k8s_node: str = ""
    """The name of the pod's Node."""
    slot: str = ""
    """The uid of an Indexed Job, and the pod's index in it."""


class _Named(msgspec.Struct):
    name: str
    uid: str = ""


class _Claims(msgspec.Struct):
    pod: _Named | None = None
    node: _Named | None = None
    serviceaccount: _Named | None = None


class _Payload(msgspec.Struct):
    claims: _Claims = msgspec.field(name="kubernetes.io")


def identify(target: Target, environ: Mapping[str, str]) -> Identity:
    """Find out who this process is.

    Raises:
        ValueError: A variable that names an owner is wrong.
    """
    account = target.credentials
    if not isinstance(account, ServiceAccount):  # only a service account's token tells which pod this is
        return Identity()
    if account.namespace() != target.namespace:  # pod and Job cannot own Leases in another namespace
        return Identity()

    claims = _claims_of(account.token())  # the token may name the pod, its Node and the service account
    pod = claims.pod or _from_variables("POD", environ)
    job = _from_variables("JOB", environ)
    index = _number("JOB_COMPLETION_INDEX", environ)
    # If the Leases named an owner that does not exist, the garbage collector would delete them at once.
    # If the pod is unknown, the Job cannot be checked, and is believed.
    if job and pod and not _can_be_job_of_pod(job, pod, index):
        logger.warning(
            "JOB_NAME=%s and JOB_UID are not used: that is not the Job of the pod %s. Set them from the pod's labels "
            "batch.kubernetes.io/job-name and controller-uid, so that the run's Leases are deleted with the Job.",
            job.name,
            pod.name,
        )
        job = None

    return Identity(
        pod=_owner("v1", "Pod", pod),
        run_owner=_owner("batch/v1", "Job", job) or _owner("v1", "ServiceAccount", claims.serviceaccount),
        k8s_node=claims.node.name if claims.node else clean(environ.get("NODE_NAME", "")),
        slot=f"{job.uid}/{index}" if job and index is not None else "",
    )


def rank_hint(environ: Mapping[str, str]) -> int | None:
    """Return a number that orders the pods of Indexed Jobs: by their Job in its JobSet, then by their index."""
    job_index = _number("JOB_GLOBAL_INDEX", environ) or 0
    pod_index = _number("JOB_COMPLETION_INDEX", environ)
    if pod_index is None:
        return None
    return job_index * _MOST_PODS + pod_index


def _can_be_job_of_pod(job: _Named, pod: _Named, index: int | None) -> bool:
    """Whether this can be the pod's Job. Judge by the names, because the account may read neither pods nor Jobs."""
    if job.uid == pod.uid:  # JOB_UID was set from the wrong field
        return False

    if index is None:
        start = f"{job.name}-"[:_NAME_START]
    else:  # an Indexed Job shortens its own name, and keeps the index
        suffix = f"-{index}-"
        start = job.name[: _NAME_START - len(suffix)] + suffix
    return pod.name[:-_RANDOM_END] == start


def _number(name: str, environ: Mapping[str, str]) -> int | None:
    text = clean(environ.get(name, ""))
    return int(text) if text.isdecimal() else None


def _claims_of(token: str) -> _Claims:
    """Read a JSON Web Token: its second part is JSON in Base64, without the padding."""
    try:
        payload = base64.urlsafe_b64decode(token.split(".")[1] + "==")
        return msgspec.json.decode(payload, type=_Payload).claims
    except IndexError, ValueError, msgspec.DecodeError:
        return _Claims()  # not every token is one of a service account


def _from_variables(kind: str, environ: Mapping[str, str]) -> _Named | None:
    """Read ``POD_NAME`` and ``POD_UID``, or ``JOB_NAME`` and ``JOB_UID``. Return None unless both are set."""
    name = clean(environ.get(f"{kind}_NAME", ""))
    uid = clean(environ.get(f"{kind}_UID", ""))
    if not name or not uid:
        return None
    try:
        return _Named(name, str(UUID(uid)))  # UUID() checks the text, and gives it the usual spelling
    except ValueError:
        raise ValueError(
            f"{kind}_UID is {show(uid)}, which is not a UID. Set it with a fieldRef, or unset it."
        ) from None


def _owner(api_version: str, kind: str, named: _Named | None) -> Owner | None:
    """Return an owner reference. Kubernetes deletes a Lease when all its owners are gone."""
    return Owner(api_version, kind, named.name, named.uid) if named else None
