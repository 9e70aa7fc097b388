"""A small client of etcd's v3 API over the JSON gateway that every etcd serves beside gRPC.

It knows keys, leases, transactions, watches, members and logins, and nothing of rendezvous. It survives ``fork()``.
Decision 0006 says why it is not one of the existing clients.

* ``client`` has the calls, and tries one member of the ``cluster`` after the other. Start there.
* ``messages`` has the requests and their replies as JSON, ``leases`` the ids of leases, and ``watch`` an open watch.
* ``pool`` has the connections, ``login`` the token, and ``cluster_id`` checks that the members are one cluster.
* ``answers`` turns an HTTP answer into JSON or one of the ``errors``. ``refusals`` says what etcd's errors mean.
"""

from .client import Gateway, Usage
from .cluster import Cluster
from .errors import EtcdClosed, EtcdError, Refusal
from .leases import LONGEST_LEASE, lowest_lease_id, seconds_of, whole_seconds
from .messages import Change, Compare, Delete, KeyValue, Op, Put, Range, RangeReply, Txn, TxnReply, prefix_end
from .watch import Watch, WatchEnded

__all__ = [
    "LONGEST_LEASE",
    "Change",
    "Cluster",
    "Compare",
    "Delete",
    "EtcdClosed",
    "EtcdError",
    "Gateway",
    "KeyValue",
    "Op",
    "Put",
    "Range",
    "RangeReply",
    "Refusal",
    "Txn",
    "TxnReply",
    "Usage",
    "Watch",
    "WatchEnded",
    "lowest_lease_id",
    "prefix_end",
    "seconds_of",
    "whole_seconds",
]
