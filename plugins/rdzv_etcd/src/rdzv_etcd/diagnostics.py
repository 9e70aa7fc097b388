"""What ``rdzv doctor`` asks of an etcd cluster: protection, the rights of the user, version and members."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator
from contextlib import suppress

from rdzv_core.backend import Finding

from .gateway import EtcdError, Gateway, Range, Refusal
from .target import Target

# Each fault, with the first release of each series that does not have it. Later series never had it.
_OPEN_LEASES_FIXES = ((3, 4, 42), (3, 5, 28), (3, 6, 9))  # CVE-2026-33413
_FAULTS = {
    "lose data": ((3, 4, 22), (3, 5, 6)),
    "block at the 251st watch with TLS": ((3, 4, 20), (3, 5, 5)),
    "crash when a read times out on a slow disk": ((3, 4, 23), (3, 5, 7)),
    "revoke the leases of live nodes when its leader stalls": ((3, 4, 31), (3, 5, 13)),
    "show the keys of other users in a watch": ((3, 5, 33), (3, 6, 14), (3, 7, 1)),  # GHSA-xg4h-6gfc-h4m8
}

_UPGRADE = "Install at least etcd 3.5.33, 3.6.14 or 3.7.1, depending on the series"
"""These releases have none of the faults above."""


def examine(gateway: Gateway, target: Target) -> Iterator[Finding]:
    """See :meth:`rdzv_core.backend.CoordinationBackend.examine`."""
    yield from _examine_protection(target)
    yield _examine_rights(gateway, target)
    yield from examine_leases(target, gateway)
    yield _examine_server(gateway)


def _examine_protection(target: Target) -> Iterator[Finding]:
    if target.endpoint.is_loopback:  # nothing crosses the network
        return
    if target.cluster.tls:
        yield Finding(level="ok", check="TLS", text="The connection is encrypted.")
    else:
        text = "There is no TLS: others on the network can read and change what is sent, also passwords."
        yield Finding(level="warning", check="TLS", text=text, advice="Enable TLS in etcd, and use https://.")


def examine_leases(target: Target, gateway: Gateway | None = None) -> Iterator[Finding]:
    """Warn if strangers can renew our leases: older versions of etcd ask for no password for that.

    Without ``gateway`` the version cannot be read, and is taken to have this fault.
    """
    # If etcd asks for client certificates, strangers cannot connect. Without a user, nothing is protected anyway.
    relies_on_password = target.cluster.user is not None and target.cluster.cert is None
    if target.endpoint.is_loopback or not relies_on_password:
        return
    if gateway is not None:
        version = _read_version(gateway)
        if not _has_fault(version, _OPEN_LEASES_FIXES):
            return
    yield Finding(
        level="warning",
        check="leases",
        text="Everybody who reaches etcd can renew the leases of your nodes, and so make a dead one look alive.",
        advice=f"{_UPGRADE}. Or start it with --client-cert-auth, and set ssl_cert.",
    )


def _examine_rights(gateway: Gateway, target: Target) -> Finding:
    """Check whether the user can read keys outside our prefix. Try a read, since a user may not list its own rights."""
    # This key begins with our prefix, but lies outside "<prefix>/". So a role that lacks the slash is found too.
    foreign_key = f"{target.key_prefix}-doctor-{secrets.token_hex(8)}"
    try:
        gateway.range("read another key", Range(foreign_key.encode()))
    except Refusal:  # etcd has denied the read, as it should
        return Finding(level="ok", check="rights", text=f"This user may not read keys outside '{target.key_prefix}/'.")

    if target.cluster.user is None:
        return Finding(
            level="warning",
            check="rights",
            text="Authentication is off: everybody who reaches etcd can read and change all keys.",
            advice="Create users as the README of rdzv-etcd shows. Then run 'etcdctl user add root' and 'etcdctl auth "
            "enable'.",
        )
    return Finding(
        level="warning",
        check="rights",
        text=f"The user '{target.cluster.user}' may read keys outside '{target.key_prefix}/', the data of others.",
        advice=f"'etcdctl user get {target.cluster.user} --detail' lists its permissions. Keep only those for the "
        f"prefix '{target.key_prefix}/'.",
    )


def _examine_server(gateway: Gateway) -> Finding:
    """Report the version and the members, and warn if this version has known faults."""
    version = _read_version(gateway)
    text = f"This is etcd {version or 'of a version that this user may not read'}, with a quorum."
    with suppress(EtcdError):  # a job works without the list of members, so a failure to read it is no finding
        voters, learners = gateway.members("list the members")
        beyond_majority = (voters - 1) // 2
        text += f" Members: {voters}. It can lose {beyond_majority} of them."
        if learners:
            text += f" Learners, which do not vote: {learners}."

    faults = [fault for fault, fixes in _FAULTS.items() if _has_fault(version, fixes)]
    if faults:
        advice = f"{_UPGRADE}: this version can {'; '.join(faults)}."
        return Finding(level="warning", check="server", text=text, advice=advice)
    return Finding(level="ok", check="server", text=text)


def _read_version(gateway: Gateway) -> str:
    """Empty if it is unknown."""
    try:
        return gateway.version("read the version")
    except EtcdError:
        return ""


def _has_fault(version: str, fixes: tuple[tuple[int, int, int], ...]) -> bool:
    """Whether this version has a fault, given the first release of each series without it, oldest first."""
    numbers = tuple(int(part) for part in re.findall(r"[0-9]{1,9}", version)[:3])
    if not numbers:  # the version is unknown
        return False
    if numbers < fixes[0]:  # older series never got the fix
        return True
    return any((major, minor) <= numbers < (major, minor, patch) for major, minor, patch in fixes)
