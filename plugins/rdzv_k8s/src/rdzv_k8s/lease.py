"""What this backend stores in a Lease object, and the steps of a JSON patch that change it."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from datetime import UTC, datetime
from time import monotonic
from typing import Annotated, Literal

import msgspec

from rdzv_core.errors import RendezvousStateError
from rdzv_core.kit.dialling import LARGEST_ANSWER

from .objects import Owner

type Kind = Literal["run", "node", "census", "pages", "history"]
type Step = dict[str, object]
type Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]

LARGEST_DATA = 190_000
"""Bytes. The annotations of an object may have 256 KiB together, and data is stored in Base64."""
FIRST_KEEP = 900.0
"""Seconds that a register lives until a leader's keep-alive says how long to keep it."""


class Notes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The annotations of a Lease. The text of each field begins with the kinds of Lease that have it."""

    ttl: Seconds
    """How long the object lives after its last change."""
    data: bytes = b""
    """The register, a record, or a packed list."""
    run: str = ""
    """Run and history: the run id."""
    token: str = ""
    """Run: the register's token; empty if the register is."""
    term: Seconds = 0.0
    """Run: how long the holder leads after ``spec.renewTime``."""
    pod: str = ""
    """Run: the uid of the leader's pod, if that is an owner of the object."""
    resigned: str = ""
    """Run: when a leader last gave up its lease."""
    count: int = 0
    """Run: how many nodes the leader sees."""
    group: str = ""
    """Run: the round of ``pages``; empty if there are none."""
    pages: bytes = b""
    """Run: a packed copy of a new round's pages, so that the watch brings them with the register."""
    quiet: str = ""
    """Run: the token of a write that wakes only the node ``first``."""
    first: str = ""
    """Run: the node that has rank 0."""
    state: Literal["", "live", "withdrawn", "silent"] = ""
    """Node: whether it has a record, a tombstone, or neither."""
    seq: int = 0
    """Node: orders its writes."""
    slot: str = ""
    """Node: its pod's Job and index. A pod that replaces it has the same."""
    arrival: int = 0
    """Node and pages: the version of its first write; 0 in that write."""


class Lease(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a Lease object. Times are of ``time.monotonic``."""

    name: str
    version: int
    holder: str
    owners: tuple[Owner, ...]
    notes: Notes
    damage: str
    """Why the annotations are unreadable; empty if they are readable."""
    written_at: float
    renewed_at: float
    """When ``spec.renewTime`` last changed."""

    @property
    def remaining(self) -> float:
        """Seconds until the object expires; negative if it has."""
        return self.written_at + self.notes.ttl - monotonic()

    @property
    def arrival(self) -> int:
        """The version of the first write of a record, or of pages."""
        return self.notes.arrival or self.version

    @property
    def is_of_live_pod(self) -> bool:
        """Whether this is a record that the garbage collector deletes with its pod."""
        return self.notes.state == "live" and any(owner.kind == "Pod" for owner in self.owners)

    def unpack(self, data: bytes) -> list[bytes]:
        """Undo :func:`pack` for one of this object's annotations."""
        try:
            encoded = zlib.decompressobj().decompress(data, LARGEST_ANSWER)
            return msgspec.msgpack.decode(encoded, type=list[bytes])
        except (zlib.error, msgspec.DecodeError) as error:
            raise self.unreadable(self.damage or str(error)) from error

    def unreadable(self, why: str) -> RendezvousStateError:
        """Return the error for damaged content."""
        text = f"The Lease {self.name} is unreadable ({why}). Delete it: kubectl delete lease {self.name}"
        return RendezvousStateError(text, backend="k8s")


def pack(values: Sequence[bytes]) -> bytes:
    """Return a list as compressed data."""
    return zlib.compress(msgspec.msgpack.encode(values))


def annotations_of(values: object) -> dict[str, str]:
    """Return notes as texts."""
    return {name: str(value) for name, value in msgspec.to_builtins(values).items()}


def timestamp() -> str:
    """Return the time of day in the format of a Lease."""
    return datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def expect(path: str, value: str) -> Step:
    """The server refuses the whole patch unless the field has this value."""
    return {"op": "test", "path": path, "value": value}


def unchanged(lease: Lease) -> Step:
    """The server refuses the whole patch if the object has another version."""
    return expect("/metadata/resourceVersion", str(lease.version))


def put(path: str, value: object) -> Step:
    """Set a field."""
    return {"op": "add", "path": path, "value": value}


def note(**values: object) -> list[Step]:
    """Set some annotations."""
    return [put(f"/metadata/annotations/{name}", text) for name, text in annotations_of(values).items()]


def renew() -> Step:
    """Set ``spec.renewTime``. A write that changes nothing would keep its version, and so renew nothing."""
    return put("/spec/renewTime", timestamp())
