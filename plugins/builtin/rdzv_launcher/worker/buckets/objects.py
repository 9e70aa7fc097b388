"""A path in a bucket, with the few calls that checkpoints need. Transport, credentials and retries are the client's.

It avoids some calls of fsspec on purpose: ``exists()``, ``find()`` and ``walk()`` can turn an error into "nothing
there", and ``makedirs()`` can create a bucket.
"""

from __future__ import annotations

import math
import os
import random
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Any, BinaryIO

PARALLEL_REQUESTS = 8
PART_BYTES = 16 * 2**20
"""A large object travels in parts of this size."""

_MOST_PARTS = 10_000
"""S3 allows no more parts in one object."""

_CLIENT_BY_SCHEME = {"s3": "s3fs", "gs": "gcsfs", "gcs": "gcsfs", "az": "adlfs", "abfs": "adlfs", "abfss": "adlfs"}
"""These stores show a whole object or none, and list it at once."""

_OLDEST_CLIENT = "2025.3"
"""Without a lower bound, pip may solve a conflict with a client from 2020."""

_PATTERN = re.compile(r"[*?[]")
"""fsspec's ``rm()`` takes a path with one of these characters for a pattern."""


def is_url(folder: str | os.PathLike[str]) -> bool:
    """Whether this names a remote store, as ``s3://bucket`` does."""
    return "://" in os.fspath(folder)


def open_url(url: str) -> BucketPath:
    """Return the path that a URL names. No error repeats the URL before it is known to have no secret."""
    scheme, _, rest = url.partition("://")
    package = _CLIENT_BY_SCHEME.get(scheme)
    if package is None:
        schemes = ", ".join(f"{known}://" for known in _CLIENT_BY_SCHEME)
        raise ValueError(f"'folder' must be a path, or a URL that begins with one of {schemes}.")
    has_password = "@" in rest.partition(":")[2]
    if has_password or "?" in rest or "#" in rest or "::" in rest:
        raise ValueError(f"The URL must have no password, and no ?, # or ::. {package} finds its own credentials.")

    rest = rest.rstrip("/")
    if _PATTERN.search(rest) or {"", ".", ".."}.intersection(rest.split("/")):
        raise ValueError(f"The URL must be like {scheme}://bucket/run, without *, [, a part . or .., or an empty part.")

    url = f"{scheme}://{rest}"
    try:
        import fsspec

        options = {}
        if scheme == "s3":
            _spare_global_generator()
            options = _choose_s3_options(fsspec.config.conf.get("s3", {}))
        client, key = fsspec.core.url_to_fs(url, use_listings_cache=False, **options)
    except ImportError as error:
        remedy = f'pip install "{package}>={_OLDEST_CLIENT}"'
        raise ImportError(f"Checkpoints in {url} need the package {package} on every node: {remedy}") from error
    return BucketPath(client=client, key=key, url=url)


def _spare_global_generator() -> None:
    """An outage must not change the script's random numbers, but botocore draws the delays of its retries from them."""
    from botocore import retryhandler

    retryhandler.random = random.SystemRandom()


def _choose_s3_options(configured: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of s3fs. What the user has ``configured`` in fsspec comes first."""
    botocore: dict[str, Any] = {"max_pool_connections": 3 * PARALLEL_REQUESTS}  # no claim's beat waits for an upload

    # By default, botocore gives up within seconds, and an outage would use up --max-restarts. Only its mode "legacy"
    # will do: in the others, the parts of one large file use up a shared quota of retries.
    has_chosen_retries = "AWS_MAX_ATTEMPTS" in os.environ or "AWS_RETRY_MODE" in os.environ
    if not has_chosen_retries:
        botocore["retries"] = {"mode": "legacy", "max_attempts": 9}

    return {
        "max_concurrency": configured.get("max_concurrency", PARALLEL_REQUESTS),
        "config_kwargs": botocore | configured.get("config_kwargs", {}),
    }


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
            entries.append(replace(self / name, size=None if is_prefix else found["size"]))
        if not entries:
            raise FileNotFoundError(f"Cannot list {self}: it has no objects.")
        return entries

    def walk(self) -> Iterator[BucketPath]:
        """Yield all objects below this prefix."""
        for entry in self.scan():
            if entry.is_dir():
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

        callback = fsspec.Callback()
        callback.relative_update = count_bytes
        options = {}
        if self.url.startswith("s3:"):  # s3fs holds several parts in memory, and its own are large
            options["chunksize"] = max(PART_BYTES, math.ceil(file.stat().st_size / _MOST_PARTS))
        self._call("write", "put_file", str(file), self.key, callback=callback, **options)

    def copy_from(self, source: BucketPath) -> None:
        """Create or replace the object from another one. The server does the work."""
        self._call("write", "cp_file", source.key, self.key)

    def unlink(self) -> None:
        """Delete the object. Unlike :meth:`unlink_all`, this reports a refusal."""
        self._call("delete", "rm_file", self.key)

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
        except FileNotFoundError as error:
            reason = "it does not exist" if str(error) == self.key else error
            raise FileNotFoundError(f"Cannot {verb} {self}: {reason}") from error
        except PermissionError as error:
            raise PermissionError(f"Cannot {verb} {self}: {error}") from error
        except Exception as error:  # the clients also have errors of their own
            raise OSError(f"Cannot {verb} {self}: {type(error).__name__}: {error}") from error
