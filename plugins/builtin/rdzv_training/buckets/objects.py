"""A path in a bucket, with the few calls that checkpoints need. Transport, credentials and retries are the client's.

It avoids some calls of fsspec on purpose: ``exists()``, ``find()`` and ``walk()`` can turn an error into "nothing
there", and ``makedirs()`` can create a bucket.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from rdzv_training.buckets import clients
from rdzv_training.buckets.clients import errors
from rdzv_training.buckets.clients.limits import PART_BYTES

_MOST_PARTS = 10_000
"""S3 allows no more parts in one object."""


class _Cloud(NamedTuple):
    module: str
    """It is in ``clients``."""
    package: str
    oldest_version: str
    """Without a lower bound, pip may solve a conflict with a client from 2020."""


_S3 = _Cloud("s3", "s3fs", "2025.3")
_GOOGLE = _Cloud("google", "gcsfs", "2025.3")
_AZURE = _Cloud("azure", "adlfs", "2026.8")
_CLOUD_BY_SCHEME = {"s3": _S3, "gs": _GOOGLE, "gcs": _GOOGLE, "az": _AZURE, "abfs": _AZURE, "abfss": _AZURE}
"""These stores show a whole object or none, and list it at once."""

_PATTERN = re.compile(r"[*?[]")
"""fsspec's ``rm()`` takes a path with one of these characters for a pattern."""


def is_url(folder: str | os.PathLike[str]) -> bool:
    """Whether this names a remote store, as ``s3://bucket`` does."""
    return "://" in os.fspath(folder)


def open_url(url: str) -> BucketPath:
    """Return the path that a URL names. No error repeats the URL before it is known to have no secret."""
    scheme, _, rest = url.partition("://")
    cloud = _CLOUD_BY_SCHEME.get(scheme)
    if cloud is None:
        schemes = ", ".join(f"{known}://" for known in _CLOUD_BY_SCHEME)
        raise ValueError(f"'folder' must be a path, or a URL that begins with one of {schemes}.")

    package = cloud.package
    has_password = "@" in rest.partition(":")[2]
    if has_password or "?" in rest or "#" in rest or "::" in rest:
        raise ValueError(f"The URL must have no password, and no ?, # or ::. {package} finds its own credentials.")

    rest = rest.rstrip("/")
    if _PATTERN.search(rest) or {"", ".", ".."}.intersection(rest.split("/")):
        raise ValueError(f"The URL must be like {scheme}://bucket/run, without *, [, a part . or .., or an empty part.")

    url = f"{scheme}://{rest}"
    try:
        client, key = import_module(f"{clients.__name__}.{cloud.module}").open_client(url)
    except ImportError as error:
        remedy = f'pip install "{package}>={cloud.oldest_version}"'
        raise ImportError(f"Checkpoints in {url} need the package {package} on every node: {remedy}") from error
    return BucketPath(client=client, key=key, url=url)


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketPath:
    """An object, or the objects below a prefix. Each error is an ``OSError`` that names the URL."""

    client: Any
    key: str
    url: str
    size: int | None = None
    """The bytes of an object that a listing has returned; None for a prefix."""

    def __truediv__(self, name: str) -> BucketPath:
        return BucketPath(client=self.client, key=f"{self.key}/{name}", url=f"{self.url}/{name}")

    def __str__(self) -> str:
        return self.url

    @property
    def name(self) -> str:
        """The last part. It is empty for the object by which a mount or a web console shows a folder."""
        return self.key.rpartition("/")[2]

    def relative_to(self, prefix: BucketPath) -> str:
        """Return the rest of the key after a prefix."""
        return self.key.removeprefix(f"{prefix.key}/")

    # --- listings

    def is_dir(self) -> bool:
        """Whether the listing that has returned this path shows a prefix."""
        return self.size is None

    def is_file(self) -> bool:
        """Whether the listing that has returned this path shows an object."""
        return self.size is not None

    def scan(self) -> list[BucketPath]:
        """List this prefix. A prefix without objects does not exist, so that raises ``FileNotFoundError``."""
        entries = []
        for found in self._call("list", "ls", self.key, detail=True):
            name = found["name"].removeprefix(self.key).strip("/")
            is_prefix = bool(name) and found["type"] == "directory"
            entries.append(replace(self / name, size=None if is_prefix else found["size"] or 0))
        if not entries:
            raise FileNotFoundError(f"Cannot list {self}: it has no objects.")
        return entries

    def walk(self) -> Iterator[BucketPath]:
        """Yield all objects below this prefix."""
        for entry in self.scan():
            if entry.is_dir():
                with suppress(FileNotFoundError):  # with a hierarchical namespace, a folder can be empty
                    yield from entry.walk()
            else:
                yield entry

    # --- one object

    def read_time(self) -> datetime:
        """Return when the object was written, by the server's clock."""
        time: datetime = self._call("read", "modified", self.key)
        return time

    def read_bytes(self, start: int | None = None, end: int | None = None) -> bytes:
        """Return the object, or a range of it."""
        data: bytes = self._call("read", "cat_file", self.key, start=start, end=end)
        return data

    def open_for_reading(self) -> BinaryIO:
        """Return the object as a file. If the object is replaced meanwhile, a read fails."""
        file: BinaryIO = self._call("read", "open", self.key, "rb")
        return file

    def write_bytes(self, data: bytes) -> None:
        """Create or replace the object."""
        self._call("write", "pipe_file", self.key, data)

    def upload(self, file: Path, count_bytes: Callable[[int], None]) -> None:
        """Create or replace the object from a file. ``count_bytes`` gets the size of each part that has arrived."""
        import fsspec

        cloud = _CLOUD_BY_SCHEME[self.url.partition("://")[0]]
        if cloud is _AZURE and fsspec.core.strip_protocol(self.url) != self.key:  # it drops a final ? or #
            raise OSError(f"Cannot write {self}: {cloud.package} would change that name. Choose another one.")

        size = file.stat().st_size
        counted_bytes = 0

        def count_new_bytes(_size: int | None, arrived_bytes: int) -> None:
            nonlocal counted_bytes
            new_bytes = max(0, min(arrived_bytes, size) - counted_bytes)  # a part may be sent again
            counted_bytes += new_bytes
            count_bytes(new_bytes)

        options = {"callback": fsspec.Callback(hooks={"count": count_new_bytes})}
        if cloud is _S3:  # s3fs holds several parts in memory, and its own are large
            options["chunksize"] = max(PART_BYTES, math.ceil(size / _MOST_PARTS))
        self._write_in_parts("put_file", str(file), **options)
        count_new_bytes(size, size)  # adlfs does not report the last parts

    def copy_from(self, source: BucketPath) -> None:
        """Create or replace the object from another one. The server does the work."""
        self._write_in_parts("cp_file", source.key)

    def _write_in_parts(self, method: str, source: str, **options: object) -> None:
        try:
            self._call("write", method, source, self.key, **options)
        except FileNotFoundError:
            # S3 forgets an upload when it has joined the parts. If that answer is lost, the client's retry finds none.
            self._call("write", method, source, self.key, **options)

    def unlink(self) -> None:
        """Delete the object, if it exists. Unlike :meth:`unlink_all`, this reports a refusal."""
        with suppress(FileNotFoundError):  # after a lost answer, the client's retry finds no object
            self._call("delete", "rm_file", self.key)

    def remove_empty_folder(self) -> None:
        """Remove a folder of a hierarchical namespace. The server refuses that if the folder has an entry."""
        if not _PATTERN.search(self.key):
            self._call("delete", "rm", [self.key])

    def unlink_all(self, objects: Sequence[BucketPath]) -> None:
        """Delete many objects below this prefix, in few requests. The client may not report that it has left some."""
        plain_keys = []
        for path in objects:
            if path.name and not _PATTERN.search(path.key):
                plain_keys.append(path.key)
            else:
                path.unlink()
        if plain_keys:
            self._call("delete", "rm", plain_keys)

    def _call(self, verb: str, method: str, *arguments: object, **options: object) -> Any:
        try:
            return getattr(self.client, method)(*arguments, **options)
        except Exception as error:  # the clients also have errors of their own
            cause = None if errors.has_secret(error) else error  # a traceback shows the text of its cause
            raise errors.translate(error, action=f"{verb} {self}", key=self.key) from cause
