"""The requests and answers of etcd's v3 API that the client uses, and their JSON form.

The gateway writes 64-bit integers as strings and bytes in base64, and leaves out what is zero or empty.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

type Json = Mapping[str, Any]

MALFORMED = (TypeError, ValueError, LookupError, ArithmeticError, AttributeError)
"""What the methods ``read`` raise if the JSON has another form."""


def prefix_end(prefix: bytes) -> bytes:
    """The first key after all keys with this prefix. If there is none: a zero byte, which means no end."""
    kept = prefix.rstrip(b"\xff")  # these bytes cannot be raised
    if not kept:
        return b"\0"
    return kept[:-1] + bytes([kept[-1] + 1])


def text(data: bytes) -> str:
    """Encode bytes in base64."""
    return b64encode(data).decode("ascii")


def _without_defaults(**fields: Any) -> Json:
    return {name: value for name, value in fields.items() if value}


def number(value: Any) -> int:
    """Read a number of up to 64 bits, which may be in a string."""
    found = int(value)
    if not 0 <= found < 2**64:
        raise ValueError(value)
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyValue:
    """A key and its value."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    lease: int
    """The key expires with this lease; 0 for none."""

    @classmethod
    def read(cls, json: Json) -> KeyValue:
        """Parse the gateway's JSON."""
        return cls(
            key=b64decode(json["key"]),
            value=b64decode(json.get("value", "")),
            create_revision=number(json.get("create_revision", 0)),
            mod_revision=number(json.get("mod_revision", 0)),
            lease=number(json.get("lease", 0)),
        )


_OPERAND_FIELDS = {"CREATE": "create_revision", "MOD": "mod_revision", "VALUE": "value", "LEASE": "lease"}


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition on a key, or on every key of a range. Comparing the value of a missing key fails."""

    key: bytes
    target: Literal["CREATE", "MOD", "VALUE", "LEASE"]
    result: Literal["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]
    operand: int | bytes
    end: bytes = b""

    def json(self) -> Json:
        """Return the gateway's JSON."""
        field = _OPERAND_FIELDS[self.target]
        operand = text(self.operand) if isinstance(self.operand, bytes) else str(self.operand)
        json = {"key": text(self.key), "target": self.target, "result": self.result, field: operand}
        if self.end:
            json["range_end"] = text(self.end)
        return json


@dataclass(frozen=True, slots=True)
class Range:
    """Read a key, or all keys from ``key`` up to ``end``."""

    key: bytes
    end: bytes = b""
    keys_only: bool = False
    count_only: bool = False
    limit: int = 0
    changed_from: int = 0
    """Skip keys last written before this revision. The count includes them."""
    oldest_first: bool = False

    @classmethod
    def under(cls, prefix: bytes, **how: Any) -> Range:
        """Read all keys with this prefix."""
        return cls(prefix, prefix_end(prefix), **how)

    def json(self) -> Json:
        """Return the gateway's JSON."""
        return _without_defaults(
            key=text(self.key),
            range_end=text(self.end),
            keys_only=self.keys_only,
            count_only=self.count_only,
            limit=str(self.limit) if self.limit else None,
            min_mod_revision=str(self.changed_from) if self.changed_from else None,
            sort_target="CREATE" if self.oldest_first else None,
            sort_order="ASCEND" if self.oldest_first else None,
        )


@dataclass(frozen=True, slots=True)
class Put:
    """Write a key. Without a value, keep the present one and change only the lease."""

    key: bytes
    value: bytes | None
    lease: int

    def json(self) -> Json:
        """Return the gateway's JSON."""
        return _without_defaults(
            key=text(self.key), lease=str(self.lease), value=text(self.value or b""), ignore_value=self.value is None
        )


@dataclass(frozen=True, slots=True)
class Delete:
    """Remove a key, or all keys from ``key`` up to ``end``."""

    key: bytes
    end: bytes = b""

    def json(self) -> Json:
        """Return the gateway's JSON."""
        return _without_defaults(key=text(self.key), range_end=text(self.end))


@dataclass(frozen=True, slots=True)
class Txn:
    """Do ``then`` if all comparisons hold, else ``otherwise``, atomically.

    Transactions can be nested. All comparisons, also the inner ones, see the state before the first step.
    """

    compare: Sequence[Compare]
    then: Sequence[Op] = ()
    otherwise: Sequence[Op] = ()

    def json(self) -> Json:
        """Return the gateway's JSON."""
        return _without_defaults(
            compare=[comparison.json() for comparison in self.compare],
            success=[{_REQUEST_FIELDS[type(op)]: op.json()} for op in self.then],
            failure=[{_REQUEST_FIELDS[type(op)]: op.json()} for op in self.otherwise],
        )


type Op = Range | Put | Delete | Txn

_REQUEST_FIELDS: dict[type, str] = {
    Range: "request_range",
    Put: "request_put",
    Delete: "request_delete_range",
    Txn: "request_txn",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RangeReply:
    """What a :class:`Range` found."""

    kvs: tuple[KeyValue, ...]
    count: int
    """Keys in the range, also those that ``limit`` or ``changed_from`` left out."""

    @property
    def only(self) -> KeyValue | None:
        """The one key that was asked for, or None."""
        return self.kvs[0] if self.kvs else None

    def find(self, key: bytes) -> KeyValue | None:
        """The key with this name, or None."""
        return next((kv for kv in self.kvs if kv.key == key), None)

    @classmethod
    def read(cls, json: Json) -> RangeReply:
        """Parse the gateway's JSON."""
        return cls(kvs=tuple(KeyValue.read(kv) for kv in json.get("kvs", ())), count=number(json.get("count", 0)))


@dataclass(frozen=True, slots=True, kw_only=True)
class TxnReply:
    """What a :class:`Txn` did."""

    succeeded: bool
    """Whether the comparisons held."""
    replies: tuple[RangeReply | TxnReply | int | None, ...]
    """One per step: the result of a range or an inner transaction, or the number of deleted keys."""
    revision: int = 0
    """The store's revision afterwards; only for the outermost transaction."""
    maybe_applied: bool = False
    """It was retried, and an earlier try may have been applied."""

    def range(self, step: int) -> RangeReply:
        """What the range at this step found."""
        reply = self.replies[step]
        assert isinstance(reply, RangeReply)
        return reply

    def txn(self, step: int) -> TxnReply:
        """What the transaction at this step did."""
        reply = self.replies[step]
        assert isinstance(reply, TxnReply)
        return reply

    @classmethod
    def read(cls, txn: Txn, json: Json) -> TxnReply:
        """Parse the gateway's JSON, which must have one result for each step of ``txn``."""
        succeeded = bool(json.get("succeeded", False))
        if not succeeded and not txn.compare:
            raise ValueError("a transaction without a condition cannot fail")

        steps = txn.then if succeeded else txn.otherwise
        responses = json.get("responses", ())
        replies = tuple(_read_step(step, response) for step, response in zip(steps, responses, strict=True))
        return cls(succeeded=succeeded, replies=replies, revision=revision_in(json))


def _read_step(step: Op, json: Json) -> RangeReply | TxnReply | int | None:
    if isinstance(step, Range):
        return RangeReply.read(json["response_range"])
    if isinstance(step, Txn):
        return TxnReply.read(step, json["response_txn"])
    if isinstance(step, Delete):
        return number(json["response_delete_range"].get("deleted", 0))
    return None  # a Put has no result


def revision_in(json: Json) -> int:
    """The revision of the store at an answer."""
    return number(json.get("header", {}).get("revision", 0))


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """One change of a watched key."""

    deleted: bool
    kv: KeyValue
    """The new state; for a deletion only key and revision."""

    @classmethod
    def read(cls, json: Json) -> Change:
        """Parse the gateway's JSON."""
        return cls(deleted=json.get("type") == "DELETE", kv=KeyValue.read(json["kv"]))
