"""Reads and writes the Leases of a run. A reader never sees one that has expired, and removes it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from time import monotonic, time
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from .ages import Sightings, least_age
from .api import Api, ForbiddenError
from .lease import FIRST_KEEP, Kind, Lease, Notes, Step, annotations_of, put, renew, timestamp, unchanged
from .objects import Object, ObjectList, Owner

_SILENT = Notes(ttl=86400.0, state="silent")
"""Replaces the expired record of a pod. The Lease must stay: readers take a missing Lease as proof of a deleted pod."""
_REMOVAL_SECONDS = 1.0
"""How long one list may remove expired objects. It only hides the rest."""
_LIST_LIMIT = 500
"""The most objects in one answer, as with kubectl."""
_SHORT_LIST_LIMIT = 16
"""The objects in a first look for a live node. Any small number would do."""


def digest(text: str) -> str:
    """Return a word for any text that may be part of a name or a label."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:20]


class Leases:
    """The Leases of one run.

    Attributes:
        prefix: The name of the run's own Lease, and the start of all other names.
        run_owners: The owner of all objects but those of pods, if there is one: the Job, or else the service account.
    """

    def __init__(self, api: Api, run_id: str, run_owner: Owner | None) -> None:
        self.api = api
        self.run_id = run_id
        self.prefix = f"rdzv-{digest(run_id)}"
        self.run_owners = (run_owner,) if run_owner else ()
        self._path = f"/apis/coordination.k8s.io/v1/namespaces/{api.target.namespace}/leases"
        # These remember since when each Lease has had its version, and its ``renewTime``.
        self._writes = Sightings()
        self._renewals = Sightings()

    def by_name(self, name: str) -> str:
        """Return the path that lists one object."""
        return f"{self._path}?fieldSelector=metadata.name%3D{name}"

    def by_kind(self, *kinds: Kind, all_runs: bool = False) -> str:
        """Return the path that lists the objects of these kinds, or of all kinds."""
        run = "rdzv-run" if all_runs else f"rdzv-run={digest(self.run_id)}"
        kind = f"rdzv-kind in ({','.join(kinds)})" if kinds else "rdzv-kind"
        return f"{self._path}?labelSelector={quote(f'{run},{kind}')}"

    def get(self, name: str) -> Lease | None:
        """Return an object, if it exists."""
        lease = self._read(name)
        return self._apply_expiry(lease, remove=True) if lease else None

    def find(self, path: str) -> tuple[dict[str, Lease], int]:
        """Return the objects of a list by their names, and the version of the list."""
        parts = list(self._list(path, _LIST_LIMIT))
        _, version = parts[0]  # all parts have the same

        stop_removing_at = monotonic() + _REMOVAL_SECONDS
        found = {}
        for part, _ in parts:
            for listed in part:
                has_time_to_remove = monotonic() < stop_removing_at
                lease = self._apply_expiry(listed, remove=has_time_to_remove)
                if lease:
                    found[lease.name] = lease
        return found, version

    def create(
        self, name: str, kind: Kind, notes: Notes, holder: str = "", owners: Sequence[Owner] = ()
    ) -> Lease | None:
        """Create an object; return None if it exists."""
        metadata = {
            "name": name,
            "labels": {"rdzv-run": digest(self.run_id), "rdzv-kind": kind},
            "annotations": annotations_of(notes),
            "ownerReferences": owners or self.run_owners,
        }
        body = {"metadata": metadata, "spec": {"holderIdentity": holder, "renewTime": timestamp()}}
        return self._write("create", self._path, body)

    def patch(self, name: str, *steps: Step) -> Lease | None:
        """Change an object; return None if it is missing, or not as a step expects."""
        return self._write("patch", f"{self._path}/{name}", steps)

    def rewrite(self, lease: Lease, notes: Notes, *steps: Step) -> Lease | None:
        """Replace the annotations of an object; return None if it has changed meanwhile."""
        return self.patch(
            lease.name, unchanged(lease), put("/metadata/annotations", annotations_of(notes)), renew(), *steps
        )

    def delete(self, lease: Lease) -> bool:
        """Delete an object; return False if it has changed meanwhile, or is gone."""
        condition = {"preconditions": {"resourceVersion": str(lease.version)}}
        return self.api.call("delete", f"{self._path}/{lease.name}", condition) is not None

    def delete_if_deserted(self) -> None:
        """Delete the Leases that only a running job needs, unless a node is alive.

        These are the nodes' own, the list of the nodes in pods (the census), and the lists of the rounds' members (the
        pages).
        """
        # All nodes call this at the end of a run. Most of them find a live node among the first few, and so need no
        # full list.
        first_nodes, _ = next(self._list(self.by_kind("node"), _SHORT_LIST_LIMIT))
        records = [lease for lease in first_nodes if lease.notes.state == "live"]
        if any(lease.remaining > 0 for lease in records):  # unlike find(), _list() also returns expired records
            return

        found, _ = self.find(self.by_kind("node", "census", "pages"))
        if any(lease.notes.state == "live" for lease in found.values()):
            return

        for lease in found.values():
            was_deleted = self.delete(lease)
            # If census or pages are gone already, another node is doing this work, so stop. A missing tombstone says
            # nothing: each node deletes its own.
            is_of_a_node = lease.notes.state != ""  # only the Lease of a node has a state
            if not was_deleted and not is_of_a_node:
                return

    def parse(self, found: Object, server_time: datetime | None = None) -> Lease:
        """Read an object that has just arrived. Without ``server_time``, it counts as written just now."""
        meta = found.metadata
        age = least_age(found, server_time, own_time=time()) if server_time else 0.0  # seconds since its last write
        now = monotonic()

        damage = ""
        try:
            notes = msgspec.convert(meta.annotations, Notes, strict=False)
        except msgspec.ValidationError as error:  # a damaged Lease can still be listed and deleted
            notes = Notes(ttl=FIRST_KEEP)  # its own TTL is unknown, so it gets that of a new register
            damage = str(error)

        return Lease(
            name=meta.name,
            version=meta.resource_version,
            holder=found.spec.holder_identity,
            owners=meta.owner_references,
            notes=notes,
            damage=damage,
            # written_at() notes a new version with its time. A version that was seen before keeps the time it got then.
            written_at=self._writes.written_at(meta.name, meta.resource_version, age, now),
            renewed_at=self._renewals.written_at(meta.name, found.spec.renew_time, age, now),
        )

    def _list(self, path: str, limit: int) -> Iterator[tuple[list[Lease], int]]:
        """Yield the parts of a list, each with its version. The server takes all from one snapshot."""
        continuation = ""
        while True:
            answer = self.api.call("list", f"{path}&limit={limit}{continuation}")
            listed = self.api.decode(answer, ObjectList)
            server_time = answer.date if answer else None
            part = [self.parse(each, server_time) for each in listed.items]
            yield part, listed.metadata.resource_version

            if not listed.metadata.continue_token:
                return
            continuation = f"&continue={quote(listed.metadata.continue_token, safe='')}"

    def _write(self, verb: str, path: str, body: object) -> Lease | None:
        answer = self.api.call(verb, path, body)
        return self.parse(self.api.decode(answer, Object)) if answer else None

    def _read(self, name: str) -> Lease | None:
        answer = self.api.call("get", f"{self._path}/{name}")
        return self.parse(self.api.decode(answer, Object), answer.date) if answer else None

    def _apply_expiry(self, lease: Lease, *, remove: bool) -> Lease | None:
        """Return a Lease as readers should see it: unchanged until it expires, and then None or marked as silent.

        The mark is for the record of a node in a pod, because a missing Lease would say that the pod was deleted. With
        ``remove``, also mark or delete it on the server.
        """
        if lease.remaining > 0:
            return lease

        # The Lease of a pod stays, and is marked as silent. It keeps its slot (Job and index), so that a pod that
        # replaces this one is recognized.
        silent = replace(_SILENT, slot=lease.notes.slot)
        if remove:
            with suppress(ForbiddenError):  # a reader needs no right to write
                has_succeeded = self.rewrite(lease, silent) if lease.is_of_live_pod else self.delete(lease)
                if not has_succeeded:  # the write is conditional: a late keep-alive or another reader came first
                    return self._read(lease.name)

        # Whether or not the server was changed, the caller sees the Lease as if it had been.
        if lease.is_of_live_pod:
            return replace(lease, notes=silent, written_at=monotonic())
        return None
