"""The keys of a run in the store."""

from __future__ import annotations

from urllib.parse import quote


class RunKeys:
    """The keys of one run. Names in them are quoted, so that no two runs share a key.

    Args:
        run_id: The run; not empty.

    Attributes:
        register: The register alone, in a store that is not a TCPStore.
        state: The :class:`RunState`.
        host: A random word, if a node of the run hosts this store and would give way to another store.
        last_round: The :class:`LastRound`, if the endpoint lists several hosts.
        left: With such a list, a line for each member that has left: the id of its round, and its own id.
        log: A counter: the number of entries in the membership log.
        log_snapshot: Replaces the first entries of the log.
        first_log_entry: A number; the entries below it are deleted.
        first_change: The same for the keys of changes.
        history: A counter: the number of entries that the history has had.

    Raises:
        ValueError: The run id is empty.
    """

    def __init__(self, run_id: str) -> None:
        if not run_id:
            raise ValueError("The run id must be a non-empty string.")
        self.prefix = f"rdzv/{quote(run_id, safe='')}"
        self.register = f"{self.prefix}/register"
        self.state = f"{self.prefix}/state"
        self.host = f"{self.prefix}/host"
        self.last_round = f"{self.prefix}/last-round"
        self.left = f"{self.prefix}/left"
        self.log = f"{self.prefix}/log"
        self.log_snapshot = f"{self.prefix}/log-snapshot"
        self.first_log_entry = f"{self.prefix}/log-first"
        self.first_change = f"{self.prefix}/change-first"
        self.history = f"{self.prefix}/history"

    def change(self, number: int) -> str:
        """Appears with the change of this number; waiters block on it."""
        return f"{self.prefix}/change/{number}"

    def log_entry(self, number: int) -> str:
        """An entry of the log; the first is 1."""
        return f"{self.prefix}/log/{number}"

    def history_entry(self, number: int) -> str:
        """An entry of the history; the first is 1."""
        return f"{self.prefix}/history/{number}"

    def node(self, node_id: str) -> str:
        """The :class:`NodeState` of a node."""
        return f"{self.prefix}/node/{quote(node_id, safe='')}"

    def page(self, group: str, index: int) -> str:
        """One page of a group."""
        return f"{self.prefix}/page/{quote(group, safe='')}/{index}"
