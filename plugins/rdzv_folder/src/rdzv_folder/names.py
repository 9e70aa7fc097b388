"""The names in the folder. They are the stored format.

::

    RUN/GROUP/KEY/HEAD               the cell of a key, with one empty folder: its name says which value is current
    RUN/GROUP/KEY@BASE-STAMP/value   a value, which never changes; BASE is the version that it replaces

The group is the first word of the key. The file has the run id as a line of JSON, and then the bytes.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass

RUN = re.compile(r"[A-Za-z0-9_-]*\.[0-9a-f]{24}")
GROUP = re.compile(r"[a-z]+")
KEY = re.compile(r"[A-Za-z0-9][A-Za-z0-9.]*")
_ENTRY = re.compile(rf"({KEY.pattern})(?:@([0-9]+-[0-9a-f]{{8}}))?")
"""``KEY`` or ``KEY@BASE-STAMP``, such as ``run.lease@17-0a1b2c3d``. The groups are the key and the value's name."""
ANY_HEAD = re.compile(r"v[0-9]+\.")
"""How a head begins, also in a later format."""
_HEAD = re.compile(r"v1\.([0-9]{1,20})\.([0-9]{1,20})\.([0-9a-f]{8})\.([0-9]+-[0-9a-f]{8})\.([0-9a-f-]+)")
"""``v1.VERSION.MILLISECONDS.WRITER.VALUE.STAMPS``, such as ``v1.18.15000.9f8e7d6c.17-0a1b2c3d.5e6f7a8b-1c2d3e4f``."""

MOST_STAMPS = 16
"""How many writes a head remembers. A name has at most 255 bytes."""


def run_name(run_id: str) -> str:
    """Return the name of a run's folder: a part for people, and a hash."""
    readable = re.sub(r"[^A-Za-z0-9_]+", "-", run_id).strip("-")[:40] or "run"
    digest = hashlib.sha256(run_id.encode(errors="surrogatepass")).hexdigest()
    return f"{readable}.{digest[:24]}"


def group_of(key: str) -> str:
    """Return the group of a key, a prefix or a value's name."""
    return key.partition(".")[0].partition("@")[0]


def value_names_by_key(names: Iterable[str]) -> dict[str, set[str]]:
    """Return the names of each key's stored values, from the listing of a folder with keys.

    An entry is ``KEY``, the key's own folder (its cell), or ``KEY@NAME``, one of its values. Foreign names are left
    out.
    """
    found: dict[str, set[str]] = {}
    for name in names:
        entry = _ENTRY.fullmatch(name)
        if entry is None:
            continue
        key, value_name = entry.groups()
        value_names = found.setdefault(key, set())  # adds the key, even if it turns out to have no value
        if value_name:  # a name without "@" is the key's cell, and not a value
            value_names.add(value_name)
    return found


def replaces(value_name: str, version: int) -> bool:
    """Return whether a value was stored to replace this version. A key that does not exist has the version 0."""
    return value_name.startswith(f"{version}-")


def is_first_value(value_name: str) -> bool:
    """Return whether a value was stored for a key that did not exist."""
    return replaces(value_name, 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """One write of a key. ``str()`` is its name."""

    version: int
    """Grows with each write of the key, and with each write of the writer."""
    ttl: float
    writer: str
    value_name: str
    """``BASE-STAMP``."""
    stamps: tuple[str, ...]
    """The random stamps of this write and of those before it."""

    def __str__(self) -> str:
        milliseconds = round(min(self.ttl, 1e12) * 1000)  # the limit gives even an infinite TTL a short name
        return f"v1.{self.version}.{milliseconds}.{self.writer}.{self.value_name}.{'-'.join(self.stamps)}"

    @classmethod
    def parse(cls, name: str) -> Head | None:
        """Return None if this is not the name of a head."""
        found = _HEAD.fullmatch(name)
        if found is None:
            return None

        version, milliseconds, writer, value_name, stamps = found.groups()
        ttl = int(milliseconds) / 1000
        head = cls(version=int(version), ttl=ttl, writer=writer, value_name=value_name, stamps=tuple(stamps.split("-")))

        # A write renames the folder that is called str(head). So refuse a name that is spelled in any other way, as
        # with a leading zero: no write could find it.
        return head if str(head) == name else None
