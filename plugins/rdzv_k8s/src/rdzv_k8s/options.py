"""The options of the backend ``k8s``."""

from __future__ import annotations

from rdzv_core.options import Option

__all__ = ["K8S_OPTIONS"]

K8S_OPTIONS: tuple[Option, ...] = (
    Option(
        name="service_account",
        kind="text",
        default="/var/run/secrets/kubernetes.io/serviceaccount",
        sentence="The folder with the files of the service account: `token`, `ca.crt` and `namespace`.",
    ),
    Option(
        name="kube_context",
        kind="text",
        sentence="The context of the kubeconfig. If it is not set: a pod's service account, else the current context. "
        "For the command `rdzv`, a file in `KUBECONFIG` comes before the service account.",
    ),
    Option(
        name="read_timeout",
        kind="duration",
        default=4.0,
        unit="s",
        above=0,
        sentence="Timeout of one request to the API server; longer while the server is slow.",
    ),
    Option(
        name="domain_label",
        kind="text",
        default="topology.kubernetes.io/zone",
        sentence="The label of the pod, or else of its Node, whose value is the default of `domain`.",
    ),
    Option(
        name="leave_taints",
        kind="text",
        default="cloud.google.com/impending-node-termination aws-node-termination-handler/spot-itn "
        "node.kubernetes.io/out-of-service",
        sentence="Taint keys, separated by spaces or commas. A pod leaves the run when its Node gets one of them.",
    ),
)
