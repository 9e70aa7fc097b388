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
from rdzv_core.kit.dialling import NoThreadError, in_thread
from rdzv_core.kit.http import Connection

from .cluster import Cluster, host_and_port
from .errors import Broken, EtcdError
from .messages import MALFORMED

_LONGEST_WAIT = 2.0  # seconds for the other members; one that is silent does not disagree
_WATCH = b'{"create_request":{"key":"AA=="}}'  # any key will do

_agreed: dict[tuple[tuple[str, int], ...], int] = {}
"""The id on which these members have agreed. A process has one table: ``rdzv list`` opens a client for each run."""


def cluster_id_in(reply: Any) -> int:
    """Return the id in an answer; 0 if it has none."""
    try:
        return int(reply.get("result", reply)["header"]["cluster_id"])
    except MALFORMED:
        return 0


def check_cluster_id(cluster: Cluster, member: int, found: int) -> None:
    """Check the cluster id that a member has sent, 0 for none. If it is new, ask the other members for theirs.

    Raises:
        Broken: The members disagree, but some are still in the cluster that this process has used so far. Or
            no thread could be started to ask them.
        EtcdError: The members disagree, and none is in a cluster that this process has used.
    """
    if len(cluster.members) == 1 or not found:  # there is nothing to compare
        return
    known = _agreed.get(cluster.members)
    if found == known:
        return

    sender = cluster.members[member]
    ids = _ask_others(cluster, sender)  # by address
    ids[sender] = found
    if all(other_id == found for other_id in ids.values()):
        _agreed[cluster.members] = found
        return

    listed = ", ".join(f"{host_and_port(address)} is in cluster {ids[address]:x}" for address in sorted(ids))
    text = f"belong to different clusters ({listed}). Stop the wrong member, or remove it from the endpoint"
    if known in ids.values():  # a running job stays with its cluster, so the call moves on to another member
        raise Broken(f"the members {text}", sent=True, has_advice=True)
    raise EtcdError(f"The members of etcd {cluster} {text}.", permanent=True)


def _ask_others(cluster: Cluster, sender: tuple[str, int]) -> dict[tuple[str, int], int]:
    """Ask all other members at once. Return the ids that come in time, by address.

    Raises:
        Broken: No thread could be started to ask a member, so its silence would prove nothing.
    """
    seconds = min(cluster.share, _LONGEST_WAIT)
    others = [address for address in cluster.members if address != sender]
    requests = {in_thread(_ask, cluster, address, monotonic() + seconds): address for address in others}

    ids = {}
    for request in wait(requests, seconds).done:
        failure = request.exception()
        if isinstance(failure, NoThreadError):
            raise Broken(str(failure), sent=True, has_advice=True)
        if failure is None and request.result():
            ids[requests[request]] = request.result()
    return ids


def _ask(cluster: Cluster, address: tuple[str, int], deadline: float) -> int:
    """Return a member's cluster id. A watch needs no login for this: the answer has the id even if it is a refusal."""
    host, port = address
    with closing(Connection(Address(host=host, port=port), cluster.ssl_context(), deadline)) as connection:
        no_headers: dict[str, str] = {}
        connection.request("POST", "/v3beta/watch", no_headers, _WATCH, deadline)  # all versions have this path
        first_line = connection.read_lines(deadline)[0]
        return cluster_id_in(json.loads(first_line))
