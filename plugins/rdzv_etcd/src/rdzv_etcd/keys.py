"""The keys of a run, all under ``<prefix>/<run id, percent-encoded>/``.

================== =============================================== =================================
key                value                                           expires with the lease of
================== =============================================== =================================
``run/beat``       empty; written by each keep-alive of the leader the leader
``run/fence``      the random word of the register's last write    the run
``run/leader``     the leader's id                                 the leader
``run/register``   the register's bytes                            the run
``node/<id>``      ``<seq> <record>``, seq in 16 digits            the node
``left/<id>``      ``<seq>+``: a tombstone                         the node, or one of its own
``page/<group>/n`` a page                                          the group
``history/<word>`` an entry of the history                         the entry
``store/<key>``    a value of the run's store                      the store
``store/<key>!w``  a value in a queue of the store                 the store
================== =============================================== =================================

The seq has a fixed width so that etcd, which compares values byte by byte, can compare numbers.
"""

from __future__ import annotations

from urllib.parse import quote, unquote

from .gateway import Compare, prefix_end

_DIGITS = 16
_AFTER_LIVE = b"!"  # sorts after the blank that follows the seq of a live record
_TOMBSTONE_SUFFIX = b"+"  # sorts after both


class RunKeys:
    """The names of all keys that a run may own, and of their prefixes.

    Raises:
        ValueError: The run id is empty.
    """

    def __init__(self, *, run_id: str, prefix: str = "rdzv") -> None:
        if not run_id:
            raise ValueError("The run id must not be empty.")
        self.run_id = run_id
        self.all_runs = f"{prefix}/".encode()
        self.all = self.all_runs + f"{quote(run_id, safe='')}/".encode()

        self.heartbeat = self.all + b"run/beat"
        self.fence = self.all + b"run/fence"
        self.leader = self.all + b"run/leader"
        self.register = self.all + b"run/register"
        self.nodes = self.all + b"node/"
        self.tombstones = self.all + b"left/"
        self.pages = self.all + b"page/"
        self.history = self.all + b"history/"
        self.store = self.all + b"store/"

        # Each range is a first key, and an end that it does not include. etcd sorts keys alphabetically, so a range has
        # the keys whose names lie between these two.
        self.watched = self.fence, prefix_end(self.all + b"run/")
        """The range that every node watches: fence, leader, register."""
        self.status = self.heartbeat, self.register
        """The range that a keep-alive reads: heartbeat, fence, leader. It ends just before the register."""
        self.roster = self.tombstones, prefix_end(self.nodes)
        """The range of tombstones (``left/``) and records (``node/``). No other name lies between them."""

    def node(self, node_id: str) -> bytes:
        """The record of a node."""
        return self.nodes + quote(node_id, safe="").encode()

    def tombstone(self, node_id: str) -> bytes:
        """The tombstone of a node."""
        return self.tombstones + quote(node_id, safe="").encode()

    def group(self, group: str) -> bytes:
        """The prefix of the group's pages."""
        return self.pages + quote(group, safe="").encode() + b"/"

    def page(self, group: str, index: int) -> bytes:
        """One page."""
        return self.group(group) + b"%d" % index

    def run_id_of(self, key: bytes) -> str:
        """The run that a key under :attr:`all_runs` belongs to."""
        run_id, _, _ = key.removeprefix(self.all_runs).partition(b"/")
        return unquote(run_id.decode("ascii", "replace"))

    def is_history(self, key: bytes) -> bool:
        """Whether a key under :attr:`all_runs` is an entry of a run's history."""
        _, _, within_run = key.removeprefix(self.all_runs).partition(b"/")
        kind, _, _ = within_run.partition(b"/")
        return kind == b"history"

    def after_kind_of(self, key: bytes) -> bytes:
        """The first key that follows ``key``, and all keys of the same kind in its run, such as the whole history."""
        run, _, within_run = key.removeprefix(self.all_runs).partition(b"/")
        kind, slash, _ = within_run.partition(b"/")
        if not slash:  # rdzv-etcd has not written this key
            return key + b"\0"
        return prefix_end(self.all_runs + run + b"/" + kind + b"/")

    def node_id_of(self, key: bytes) -> str:
        """The node that a record or a tombstone is about."""
        _, _, node_id = key.rpartition(b"/")
        return unquote(node_id.decode("ascii", "replace"))


def _digits(seq: int) -> bytes:
    return b"%0*d" % (_DIGITS, seq)


def node_value(seq: int, record: bytes) -> bytes:
    """The value for the key of a live node."""
    return _digits(seq) + b" " + record


def tombstone_value(seq: int) -> bytes:
    """The value for the key of a node that withdrew."""
    return _digits(seq) + _TOMBSTONE_SUFFIX


def split_node_value(value: bytes) -> tuple[int, bytes] | None:
    """Return seq and record; None if rdzv-etcd did not write the value."""
    digits, blank, record = value.partition(b" ")
    if not blank or len(digits) != _DIGITS or not digits.isdigit():
        return None
    return int(digits), record


def is_seq(key: bytes, seq: int) -> tuple[Compare, Compare]:
    """Condition: the record exists, with exactly this seq."""
    return (
        Compare(key, "VALUE", "GREATER", _digits(seq)),
        Compare(key, "VALUE", "LESS", _digits(seq) + _AFTER_LIVE),
    )


def overtakes(key: bytes, seq: int) -> Compare:
    """Condition: the record exists, with a higher seq."""
    return Compare(key, "VALUE", "GREATER", _digits(seq) + _AFTER_LIVE)


def withdrew_at_or_after(key: bytes, seq: int) -> Compare:
    """Condition: the tombstone exists, with this seq or a higher one."""
    return Compare(key, "VALUE", "GREATER", _digits(seq))


def withdrew_after(key: bytes, seq: int) -> Compare:
    """Condition: the tombstone exists, with a higher seq."""
    return Compare(key, "VALUE", "GREATER", _digits(seq) + _TOMBSTONE_SUFFIX)
