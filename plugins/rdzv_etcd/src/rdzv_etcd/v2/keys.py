"""The names of a run's keys with the v2 API. There ``/`` creates directories, and a leading ``_`` hides a key.

``<prefix>/run.<run id>/``: ``run/register``, ``run/leader``; ``nodes/<id>``; ``pages/<group>/<n>``. Text
from users is percent-encoded with ``=`` instead of ``%``, because etcd decodes a path before it splits it.
"""

from __future__ import annotations

from urllib.parse import quote, unquote


def encode(text: str) -> str:
    """Encode any text as a unique name."""
    return "." + quote(text, safe="").replace("%", "=")  # with the dot, no name is empty or hidden


def name_in(key: str) -> str:
    """The text that the last part of a key encodes."""
    _, _, name = key.rpartition("/")
    without_dot = name[1:]
    return unquote(without_dot.replace("=", "%"))


class RunNames:
    """The names of all keys and directories that a run may own.

    Raises:
        ValueError: The run id is empty.
    """

    def __init__(self, *, run_id: str, prefix: str) -> None:
        if not run_id:
            raise ValueError("The run id must not be empty.")
        parent = f"/{prefix.strip('/')}".rstrip("/")  # "/a/b" however the prefix is written; empty for the root
        self.all = f"{parent}/run{encode(run_id)}"
        self.run = f"{self.all}/run"
        """The directory of register and leader, so that one read or watch covers both."""
        self.register = f"{self.run}/register"
        """``<random word of the last write> <state in base64>``."""
        self.leader = f"{self.run}/leader"
        """The leader's id."""
        self.nodes = f"{self.all}/nodes"
        self.pages = f"{self.all}/pages"
        self.stores = f"{self.all}/stores"
        """The ``EtcdStore`` of each round of the deprecated backend."""

    def node(self, node_id: str) -> str:
        """``+ <seq> <record in base64>``, or ``- <seq>`` of a node that has withdrawn."""
        return f"{self.nodes}/{encode(node_id)}"

    def group(self, group: str) -> str:
        """The directory of a group's pages."""
        return f"{self.pages}/{encode(group)}"

    def page(self, group: str, index: int) -> str:
        """One page, in base64."""
        return f"{self.group(group)}/{index}"
