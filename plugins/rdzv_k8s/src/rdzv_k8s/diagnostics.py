"""The checks of ``rdzv doctor``: rights and owners."""

from __future__ import annotations

from collections.abc import Iterator

from rdzv_core.backend import Finding

from .api import METHODS, Api
from .objects import Fields
from .pod import Identity


class _Verdict(Fields, frozen=True):
    allowed: bool


class _Review(Fields, frozen=True):
    status: _Verdict


def examine(api: Api, identity: Identity) -> Iterator[Finding]:
    """Ask the server what this account may do, and say what will delete the run's objects."""
    yield _check_rights_for_leases(api)
    if identity.pod is None:  # the other checks are about this pod, its Node and its Job
        return
    yield _check_right_to_watch(api, "pods", api.target.namespace)
    yield _check_right_to_watch(api, "nodes", namespace="")  # Nodes are in no namespace
    yield _check_owner(identity)


def _check_rights_for_leases(api: Api) -> Finding:
    namespace = api.target.namespace
    missing = [verb for verb in METHODS if not _may(api, verb, "leases", namespace, group="coordination.k8s.io")]
    if not missing:
        return Finding(level="ok", check="rights", text=f"This account may use Leases in the namespace {namespace}.")
    return Finding(
        level="warning" if missing == ["watch"] else "failure",  # without a watch, nodes poll
        check="rights",
        text=f"This account may not {', '.join(missing)} Leases in the namespace {namespace}.",
        advice="Add these verbs to its Role, for leases in the group coordination.k8s.io.",
    )


def _check_right_to_watch(api: Api, resource: str, namespace: str) -> Finding:
    """This right is optional. It lets workers save before their pod is deleted or their Node is shut down."""
    is_allowed = all(_may(api, verb, resource, namespace) for verb in ("list", "watch"))
    text = f"It may watch {resource}." if is_allowed else f"It may not watch {resource}, so they give no notice."
    return Finding(level="ok", check=resource, text=text)


def _check_owner(identity: Identity) -> Finding:
    owner = identity.run_owner
    if owner and owner.kind == "Job":
        return Finding(level="ok", check="clean-up", text=f"The Leases are deleted with the Job {owner.name}.")
    return Finding(
        level="warning",
        check="clean-up",
        text="No Job owns the Leases: the last ones stay until a later run in this namespace ends.",
        advice="Set JOB_NAME and JOB_UID from the pod's labels batch.kubernetes.io/job-name and controller-uid.",
    )


def _may(api: Api, verb: str, resource: str, namespace: str, group: str = "") -> bool:
    attributes = {"verb": verb, "resource": resource, "namespace": namespace, "group": group}
    review = {"spec": {"resourceAttributes": attributes}}
    answer = api.call("create", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review)
    return api.decode(answer, _Review).status.allowed
