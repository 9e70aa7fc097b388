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
    namespace = api.target.namespace
    missing = [verb for verb in METHODS if not _may(api, verb, "leases", namespace, "coordination.k8s.io")]
    if missing:
        yield Finding(
            level="warning" if missing == ["watch"] else "failure",
            check="rights",
            text=f"This account may not {', '.join(missing)} Leases in the namespace {namespace}.",
            advice="Add these verbs to its Role, for leases in the group coordination.k8s.io.",
        )
    else:
        yield Finding(level="ok", check="rights", text=f"This account may use Leases in the namespace {namespace}.")
    if identity.pod is None:
        return
    for resource, scope in (("pods", namespace), ("nodes", "")):
        allowed = all(_may(api, verb, resource, scope) for verb in ("list", "watch"))
        text = f"It may watch {resource}." if allowed else f"It may not watch {resource}, so they give no notice."
        yield Finding(level="ok", check=resource, text=text)
    if identity.keeper and identity.keeper.kind == "Job":
        yield Finding(level="ok", check="clean-up", text=f"The Leases are deleted with the Job {identity.keeper.name}.")
    else:
        yield Finding(
            level="warning",
            check="clean-up",
            text="No Job owns the Leases: the last ones stay until a later run in this namespace ends.",
            advice="Set JOB_NAME and JOB_UID from the pod's labels batch.kubernetes.io/job-name and controller-uid.",
        )


def _may(api: Api, verb: str, resource: str, namespace: str, group: str = "") -> bool:
    asked = {
        "spec": {"resourceAttributes": {"verb": verb, "resource": resource, "namespace": namespace, "group": group}}
    }
    answer = api.call("create", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", asked)
    return api.decode(answer, _Review).status.allowed
