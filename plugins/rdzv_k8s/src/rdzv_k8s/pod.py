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
"""A Job names a pod with up to so many characters, and five random ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """Who this process is in the cluster. Each part may be unknown."""

    pod: Owner | None = None
    keeper: Owner | None = None
    """The owner of the run's objects: the Job, or else the service account."""
    machine: str = ""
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
    if not isinstance(account, ServiceAccount) or account.namespace() != target.namespace:
        return Identity()  # an owner in another namespace counts as deleted
    claims = _claims_of(account.token())
    pod, job = claims.pod or _from_variables("POD", environ), _from_variables("JOB", environ)
    index = _number("JOB_COMPLETION_INDEX", environ)
    if job and pod and not _can_own(job, pod, index):  # the garbage collector deletes what has a wrong owner
        logger.warning(
            "JOB_NAME=%s and JOB_UID are not used: that is not the Job of the pod %s. Set them from the pod's labels "
            "batch.kubernetes.io/job-name and controller-uid, so that the run's Leases are deleted with the Job.",
            job.name,
            pod.name,
        )
        job = None
    return Identity(
        pod=_owner("v1", "Pod", pod),
        keeper=_owner("batch/v1", "Job", job) or _owner("v1", "ServiceAccount", claims.serviceaccount),
        machine=claims.node.name if claims.node else clean(environ.get("NODE_NAME", "")),
        slot=f"{job.uid}/{index}" if job and index is not None else "",
    )


def rank_hint(environ: Mapping[str, str]) -> int | None:
    """Return a number that orders the pods of Indexed Jobs: by their Job in its JobSet, then by their index."""
    job, index = _number("JOB_GLOBAL_INDEX", environ), _number("JOB_COMPLETION_INDEX", environ)
    return None if index is None else (job or 0) * _MOST_PODS + index


def _can_own(job: _Named, pod: _Named, index: int | None) -> bool:
    """Judge by the pod's name, because the Role allows reading neither pods nor Jobs."""
    end = f"-{index}-"
    start = f"{job.name}-"[:_NAME_START] if index is None else job.name[: _NAME_START - len(end)] + end
    return pod.name[:-5] == start and job.uid != pod.uid


def _number(name: str, environ: Mapping[str, str]) -> int | None:
    text = clean(environ.get(name, ""))
    return int(text) if text.isdecimal() else None


def _claims_of(token: str) -> _Claims:
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(token.split(".")[1] + "=="), type=_Payload).claims
    except (IndexError, ValueError, msgspec.DecodeError):
        return _Claims()  # not every token is one of a service account


def _from_variables(kind: str, environ: Mapping[str, str]) -> _Named | None:
    name, uid = (clean(environ.get(f"{kind}_{part}", "")) for part in ("NAME", "UID"))
    if not name or not uid:
        return None
    try:
        return _Named(name, str(UUID(uid)))
    except ValueError:
        raise ValueError(
            f"{kind}_UID is {show(uid)}, which is not a UID. Set it with a fieldRef, or unset it."
        ) from None


def _owner(api_version: str, kind: str, named: _Named | None) -> Owner | None:
    return Owner(api_version, kind, named.name, named.uid) if named else None
