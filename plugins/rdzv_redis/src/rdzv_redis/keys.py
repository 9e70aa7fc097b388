"""The names of a run's keys, such as ``rdzv:{job-7}:register``.

The braces contain the run id, percent-encoded. They put all keys of a run into one slot of a Redis Cluster, so that one
script can use them together. Two keys also name a channel: ``register`` (every write, with its bytes) and ``live`` (a
node or a record has changed). Each node also has the channel ``register:ID``, for what only it needs.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import quote, unquote

__all__ = ["RunKeys", "escape"]

_PREFIX = re.compile(r"[A-Za-z0-9_.:/-]+")


def escape(name: str) -> str:
    """Percent-encode a name, so that it has no blank, comma, brace or wildcard."""
    return name if name.isascii() and name.isalnum() else quote(name, safe="")


@dataclass(frozen=True, slots=True, kw_only=True)
class RunKeys:
    """The names of all keys that a run may own.

    Raises:
        ValueError: The run id is empty, or the prefix contains an invalid character.
    """

    run_id: str
    prefix: str = "rdzv"
    _stem: str = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if not self.run_id:
            raise ValueError("The run id must not be empty.")
        if not _PREFIX.fullmatch(self.prefix):
            raise ValueError(
                f"The key prefix {self.prefix!r} is invalid: use only letters, digits and _ . : / - (braces and "
                "wildcards have a meaning in Redis Cluster and in access rules)."
            )
        object.__setattr__(self, "_stem", f"{self.prefix}:{{{escape(self.run_id)}}}:")

    def __getitem__(self, part: str) -> str:
        return self._stem + part

    @property
    def live(self) -> str:
        """Sorted set: the live nodes, by the time at which they expire. Also a channel."""
        return self["live"]

    @property
    def nodes(self) -> str:
        """Hash: the records, the roster's version, and the leader lease."""
        return self["nodes"]

    @property
    def tombstones(self) -> str:
        """Hash: tombstones of nodes that withdrew."""
        return self["gone"]

    left = tombstones  # its name in the first release

    @property
    def log(self) -> str:
        """Sorted set: the nodes that changed, by version."""
        return self["log"]

    @property
    def register(self) -> str:
        """Hash: the compare-and-set register. Also a channel."""
        return self["register"]

    @property
    def pages(self) -> str:
        """Hash: the pages of all groups."""
        return self["pages"]

    @property
    def groups(self) -> str:
        """Sorted set: the groups of pages, by the time at which they expire."""
        return self["groups"]

    @property
    def store(self) -> str:
        """Hash: the keys and values of the run's :class:`rdzv_redis.RedisStore`."""
        return self["store"]

    @property
    def queues(self) -> str:
        """Hash: the queues of the run's :class:`rdzv_redis.RedisStore`."""
        return self["queues"]

    @property
    def history(self) -> str:
        """Sorted set: the history, by time."""
        return self["history"]

    @property
    def every(self) -> tuple[str, ...]:
        """All keys, in the order of ``forget.lua``."""
        return (
            self.live,
            self.nodes,
            self.tombstones,
            self.log,
            self.register,
            self.pages,
            self.groups,
            self.store,
            self.queues,
            self.history,
        )

    def channel_of(self, node_id: str) -> str:
        """The channel of one node."""
        return f"{self.register}:{escape(node_id)}"

    @staticmethod
    def run_id_of(key: str) -> str | None:
        """Return the run id in the name of a key; None if rdzv-redis does not use such keys."""
        found = re.fullmatch(r"[^{}]+:\{([^{}]+)\}:[a-z]+", key)
        return unquote(found[1]) if found else None
