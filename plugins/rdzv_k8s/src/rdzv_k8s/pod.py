"""What a pod knows of itself without a request: from its token and its environment."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from uuid import UUID

import msgspec

from rdzv_core.text import clean, show

from .objects import Owner
from .target import Target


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
    if target.own_namespace() != target.namespace:
        return Identity()  # an owner in another namespace counts as deleted
    claims = _claims_of(target.token() or "")
    pod, job = claims.pod or _from_variables("POD", environ), _from_variables("JOB", environ)
    index = job_index(environ)
    return Identity(
        pod=_owner("v1", "Pod", pod),
        keeper=_owner("batch/v1", "Job", job) or _owner("v1", "ServiceAccount", claims.serviceaccount),
        machine=claims.node.name if claims.node else clean(environ.get("NODE_NAME", "")),
        slot=f"{job.uid}/{index}" if job and index is not None else "",
    )


def job_index(environ: Mapping[str, str]) -> int | None:
    """Return the pod's index, if it belongs to an Indexed Job."""
    text = clean(environ.get("JOB_COMPLETION_INDEX", ""))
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
        raise ValueError(f"{kind}_UID is {show(uid)}, which is no uid. Set it with a fieldRef, or unset it.") from None


def _owner(api_version: str, kind: str, named: _Named | None) -> Owner | None:
    return Owner(api_version, kind, named.name, named.uid) if named else None
