"""What etcd refuses, and what the client does then: one table, and a rule for all other refusals.

The table follows etcd's own list (``api/v3rpc/rpctypes/error.go``), and adds the errors of its parts that reach clients
unlisted. It matches words, because the codes differ between versions.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Remedy(Enum):
    """What helps after a refusal."""

    NEXT_MEMBER = auto()
    """Nothing was written. Retry, on the next member."""
    NEXT_MEMBER_MAYBE_APPLIED = auto()
    """The same, but a write may have been applied."""
    LOG_IN = auto()
    """Log in again, and retry."""
    CALLER = auto()
    """The call fails. Its caller can do something else, or try later."""
    REPAIR = auto()
    """The call fails until a person changes a setting."""


class Known(NamedTuple):
    """One refusal."""

    words: str
    """A part of etcd's message."""
    since: str
    """The first version of etcd that says this, from 3.3 on."""
    remedy: Remedy
    advice: str = ""


_TOO_LARGE = "the value is too large. Raise etcd's --max-request-bytes"

REFUSALS = (
    # members
    Known("no leader", "3.3", Remedy.NEXT_MEMBER, "the member has no quorum, or an election is running"),
    Known("not leader", "3.3", Remedy.NEXT_MEMBER),
    Known("not a primary lessor", "3.3", Remedy.NEXT_MEMBER),
    Known("not capable", "3.3", Remedy.NEXT_MEMBER),
    Known("too many requests", "3.3", Remedy.NEXT_MEMBER),
    Known("proposal dropped", "3.4", Remedy.NEXT_MEMBER),
    Known("not supported for learner", "3.4", Remedy.NEXT_MEMBER, "it is a learner. Name the members that vote"),
    Known("corrupt cluster", "3.3", Remedy.NEXT_MEMBER, "its data is damaged. See 'etcdctl alarm list'"),
    Known("leader changed", "3.3", Remedy.NEXT_MEMBER_MAYBE_APPLIED),
    Known("request timed out", "3.3", Remedy.NEXT_MEMBER_MAYBE_APPLIED),
    Known("server stopped", "3.3", Remedy.NEXT_MEMBER_MAYBE_APPLIED),
    # users
    Known("invalid auth token", "3.3", Remedy.LOG_IN),
    Known("revision in header is old", "3.3", Remedy.LOG_IN),
    Known("revision of auth store is old", "3.5.2", Remedy.LOG_IN),
    Known("user name not found", "3.3", Remedy.LOG_IN),
    Known(
        "authentication failed",
        "3.3",
        Remedy.REPAIR,
        "user name or password is wrong. Check the endpoint's user:password, RDZV_ETCD_USERNAME, RDZV_ETCD_PASSWORD "
        "and the option password_file",
    ),
    Known(
        "user name is empty",
        "3.3",
        Remedy.REPAIR,
        "it requires a user and a password. Set RDZV_ETCD_USERNAME and RDZV_ETCD_PASSWORD",
    ),
    Known(
        "authentication is not enabled",
        "3.3",
        Remedy.REPAIR,
        "a user was given, but authentication is off. Enable it with 'etcdctl user add root' and 'etcdctl auth "
        "enable', or remove user and password",
    ),
    Known(
        "permission denied",
        "3.3",
        Remedy.REPAIR,
        "this user may not use these keys. Grant its role readwrite on the prefix in the option key_prefix; the README "
        "of rdzv-etcd shows how",
    ),
    # keys and leases
    Known("lease not found", "3.3", Remedy.CALLER),
    Known("lease already exists", "3.3", Remedy.CALLER),
    Known("key not found", "3.3", Remedy.CALLER),
    Known(
        "database space exceeded",
        "3.3",
        Remedy.CALLER,
        "its database is full and accepts no writes. Compact and defragment it, then disarm the alarm; see "
        "--quota-backend-bytes and --auto-compaction-retention",
    ),
    Known("request is too large", "3.3", Remedy.REPAIR, _TOO_LARGE),
    Known("message larger than max", "3.3", Remedy.REPAIR, _TOO_LARGE),
    Known("too many operations", "3.3", Remedy.REPAIR, "the transaction is too long. Raise etcd's --max-txn-ops"),
    # etcd's HTTP server, in plain text
    Known("HTTP request to an HTTPS server", "3.3", Remedy.REPAIR, "it speaks TLS; write https:// in place of http://"),
    Known(
        "CommonName of client",
        "3.4",
        Remedy.REPAIR,
        "with authentication on, etcd's JSON API refuses a client certificate that has a common name. Set ssl_cert to "
        "one without a common name (the README of rdzv-etcd shows how), or leave out the password and turn etcd's "
        "authentication off",
    ),
    Known(
        "Host header was unrecognized",
        "3.4",
        Remedy.REPAIR,
        "the host of the endpoint is not in etcd's --host-whitelist. Add it there, or use a name of that list",
    ),
)

# gRPC's status codes
_PERMISSION_DENIED = 7
_UNAUTHENTICATED = 16
_REJECTED = frozenset({3, 5, 6, 9, 11, 12})
"""Nothing was done: invalid argument, not found, exists, failed precondition, out of range, unimplemented."""


def look_up(said: str) -> Known | None:
    """Find a message of etcd in the table."""
    return next((known for known in REFUSALS if known.words in said), None)


def remedy_by_code(code: int) -> Remedy:
    """Choose the remedy for a refusal that is not in the table, by its gRPC status code.

    Try another etcd server, unless the login or the permissions were refused.
    """
    if code == _UNAUTHENTICATED:
        return Remedy.LOG_IN
    if code == _PERMISSION_DENIED:
        return Remedy.REPAIR
    return Remedy.NEXT_MEMBER if code in _REJECTED else Remedy.NEXT_MEMBER_MAYBE_APPLIED
