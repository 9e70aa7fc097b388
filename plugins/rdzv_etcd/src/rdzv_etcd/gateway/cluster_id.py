"""Makes sure that the members of an endpoint are one cluster. In two clusters, a run would become two jobs.

A cluster that was restored has a new id. So a new id is refused only if another member still has a different one.
"""

from __future__ import annotations

import json
from concurrent.futures import wait
from contextlib import closing
from time import monotonic
from typing import Any

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import in_thread
from rdzv_core.kit.http import Connection

from .cluster import Cluster, host_and_port
from .errors import Broken, EtcdError
from .messages import MALFORMED

_LONGEST_WAIT = 2.0  # seconds for the other members; one that is silent does not disagree
_WATCH = b'{"create_request":{"key":"AA=="}}'

_agreed: dict[tuple[tuple[str, int], ...], int] = {}
"""By members. All clients of a process share it, because ``rdzv list`` opens one for each run."""


def cluster_id_in(reply: Any) -> int:
    """Return the id in an answer; 0 if it has none."""
    try:
        return int(reply.get("result", reply)["header"]["cluster_id"])
    except MALFORMED:
        return 0


def check_cluster_id(cluster: Cluster, member: int, found: int) -> None:
    """Check the id that a member has sent. If it is new, ask the other members for theirs.

    Raises:
        Broken: This member has left the cluster that this process uses.
        EtcdError: The members disagree, and none has a cluster that this process has used.
    """
    if len(cluster.members) == 1 or found in (0, known := _agreed.get(cluster.members)):
        return
    own, seconds = cluster.members[member], min(cluster.share, _LONGEST_WAIT)
    asked = {in_thread(_ask, cluster, other, monotonic() + seconds): other for other in cluster.members if other != own}
    answers = (answer for answer in wait(asked, seconds).done if not answer.exception() and answer.result())
    ids = {own: found} | {asked[answer]: answer.result() for answer in answers}
    if {*ids.values()} == {found}:
        _agreed[cluster.members] = found
        return
    listed = ", ".join(f"{host_and_port(address)} is in cluster {ids[address]:x}" for address in sorted(ids))
    text = f"belong to different clusters ({listed}). Stop the wrong member, or remove it from the endpoint"
    if known in ids.values():
        raise Broken(f"the members {text}", sent=True, has_advice=True)
    raise EtcdError(f"The members of etcd {cluster} {text}.", permanent=True)


def _ask(cluster: Cluster, address: tuple[str, int], deadline: float) -> int:
    """A watch needs no login for this: the answer has the id even if it is a refusal."""
    with closing(Connection(Address(host=address[0], port=address[1]), cluster.ssl_context(), deadline)) as connection:
        connection.request("POST", "/v3beta/watch", {}, _WATCH, deadline)  # all versions have this path
        return cluster_id_in(json.loads(connection.read_lines(deadline)[0]))
