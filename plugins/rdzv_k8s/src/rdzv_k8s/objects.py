"""The fields of Kubernetes objects that this backend reads."""

from __future__ import annotations

from datetime import datetime

from msgspec import Struct, field


class Fields(Struct, frozen=True, rename="camel"):
    """The base class: ``resource_version`` is ``resourceVersion`` in JSON."""


class Owner(Fields, frozen=True):
    """An owner reference. The garbage collector deletes an object when all its owners are gone."""

    api_version: str
    kind: str
    name: str
    uid: str


class Write(Fields, frozen=True):
    """When a client last changed an object, by the server's clock, in whole seconds."""

    time: datetime | None = None


class Metadata(Fields, frozen=True):
    """Of an object or a list."""

    resource_version: int
    name: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    annotations: dict[str, str] = field(default_factory=dict)
    owner_references: tuple[Owner, ...] = ()
    managed_fields: tuple[Write, ...] = ()
    deletion_timestamp: str | None = None
    deletion_grace_period_seconds: int = 0
    continue_token: str = field(default="", name="continue")
    """Asks for the next part of a list; empty in the last part."""


class Taint(Fields, frozen=True):
    """Of a Node."""

    key: str


class Spec(Fields, frozen=True):
    """Of a Lease, a Pod or a Node."""

    holder_identity: str = ""
    renew_time: datetime | None = None
    taints: tuple[Taint, ...] = ()


class Object(Fields, frozen=True):
    """A Lease, a Pod or a Node."""

    metadata: Metadata
    spec: Spec = field(default_factory=Spec)


class ObjectList(Fields, frozen=True):
    """The answer to a list."""

    metadata: Metadata
    items: tuple[Object, ...]


class Change(Fields, frozen=True):
    """One line of a watch."""

    type: str
    object: Object


class Details(Fields, frozen=True):
    """Of a refusal."""

    causes: tuple[object, ...] = ()


class Status(Fields, frozen=True):
    """A refusal."""

    kind: str
    message: str
    details: Details = field(default_factory=Details)
