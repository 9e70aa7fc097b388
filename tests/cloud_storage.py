"""An imitation of Cloud Storage's JSON API, as a :class:`tests.s3.BucketServer`. Google publishes no emulator.

It has only the requests that gcsfs sends to a plain ``http://`` endpoint: neither batches nor gRPC.
"""

from __future__ import annotations

import json
import re
import threading
import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

import fsspec
import pytest

from tests.http_server import Exchange, HttpServer
from tests.s3 import OwnBucket

PAGE_SIZE = 1000
_CANCELLED = 499
_PATH = re.compile(r".*?/b/(?P<bucket>[^/]+)(/o/?(?P<name>[^/]*)(/rewriteTo/b/[^/]+/o/(?P<target>.+))?)?")


class Answer(NamedTuple):
    status: int
    content: bytes | dict[str, Any] = b""
    headers: tuple[tuple[str, str], ...] = ()


class Refusal(Exception):
    """Its argument is the status."""


class Object(NamedTuple):
    data: bytes
    written_at: datetime


@dataclass
class Bucket:
    name: str
    objects: dict[str, Object] = field(default_factory=dict)
    rights: set[str] = field(default_factory=lambda: {"create", "delete"})
    folders: set[str] | None = None
    """With a hierarchical namespace, the folders. They outlast their objects."""

    def require(self, right: str) -> None:
        if right not in self.rights:
            raise Refusal(HTTPStatus.FORBIDDEN)

    def get(self, name: str) -> Object:
        if name not in self.objects:
            raise Refusal(HTTPStatus.NOT_FOUND)
        return self.objects[name]

    def put(self, name: str, data: bytes) -> dict[str, Any]:
        self.require("create")
        if name in self.objects:
            self.require("delete")  # as in Google's roles

        self.objects[name] = Object(data, datetime.now(UTC))
        if self.folders is not None:
            self.folders |= {name[: slash.end()] for slash in re.finditer("/", name)}
        return self.describe(name)

    def describe(self, name: str) -> dict[str, Any]:
        data, written_at = self.get(name)
        times = dict.fromkeys(("updated", "timeCreated"), f"{written_at:%Y-%m-%dT%H:%M:%S.%fZ}")
        return {"kind": "storage#object", "bucket": self.name, "name": name, "size": str(len(data)), **times}

    def list_page(self, query: dict[str, str]) -> dict[str, Any]:
        prefix = query.get("prefix", "")
        is_folder_by_name = {}
        for name in [*self.objects, *(self.folders or ())]:
            first, slash, _ = name.removeprefix(prefix).partition("/")
            if name.startswith(prefix) and slash and query.get("delimiter"):
                is_folder_by_name[f"{prefix}{first}/"] = True
            elif name.startswith(prefix) and name in self.objects:
                is_folder_by_name[name] = False

        names = sorted(name for name in is_folder_by_name if name > query.get("pageToken", ""))
        page = names[: min(PAGE_SIZE, int(query.get("maxResults", PAGE_SIZE)))]
        listing: dict[str, Any] = {
            "kind": "storage#objects",
            "prefixes": [name for name in page if is_folder_by_name[name]],
            "items": [self.describe(name) for name in page if not is_folder_by_name[name]],
        }
        if len(page) < len(names):
            listing["nextPageToken"] = page[-1]
        return listing


@dataclass
class Upload:
    """A resumable upload. It remembers its result, so its last part may be sent again."""

    name: str
    data: bytearray = field(default_factory=bytearray)
    result: dict[str, Any] | None = None

    def add(self, bucket: Bucket, content_range: str, part: bytes) -> Answer:
        start, _, size = map(int, re.findall(r"\d+", content_range))
        if self.result is None:
            self.data[start:] = part
            if len(self.data) < size:
                return Answer(HTTPStatus.PERMANENT_REDIRECT, headers=(("Range", f"bytes=0-{len(self.data) - 1}"),))
            self.result = bucket.put(self.name, self.data.take_bytes())
        return Answer(HTTPStatus.OK, self.result)


class CloudStorage(HttpServer):
    scheme = "gs"

    def __init__(self) -> None:
        super().__init__(self._serve)
        self.buckets: dict[str, Bucket] = {}
        self._uploads: dict[str, Upload] = {}
        self._lock = threading.Lock()

    def client_variables(self, port: int) -> dict[str, str]:
        return {
            "STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{port}",
            "FSSPEC_GS_TOKEN": "anon",
            "NO_GCE_CHECK": "true",  # these two keep gcsfs from the metadata service
            "GCSFS_NO_TELEMETRY": "true",
        }

    def open_files(self) -> fsspec.AbstractFileSystem:
        url = f"http://{self.host}:{self.port}"
        return fsspec.filesystem("gs", endpoint_url=url, token="anon", project="dummy", use_listings_cache=False)

    def restrict(self, bucket: OwnBucket, patch: pytest.MonkeyPatch, *, may_write: bool) -> None:
        self.buckets[bucket.name].rights = {"create"} if may_write else set()

    def _serve(self, request: Exchange) -> None:
        body = request.read_body()
        try:
            with self._lock:
                status, content, headers = self._answer(request, body)
        except Refusal as refusal:
            [status] = refusal.args
            content, headers = {"error": {"code": status, "message": status.phrase}}, ()
        request.answer(status, content if isinstance(content, bytes) else json.dumps(content).encode(), headers)

    def _answer(self, request: Exchange, body: bytes) -> Answer:
        url = urlsplit(request.path)
        query = dict(parse_qsl(url.query))
        path = _PATH.fullmatch(url.path)
        if path is None:
            name = json.loads(body)["name"]
            self.buckets[name] = Bucket(name)
            return Answer(HTTPStatus.OK, {"name": name})

        bucket = self.buckets.get(path["bucket"])
        if bucket is None:
            raise Refusal(HTTPStatus.NOT_FOUND)
        if "uploadType" in query:
            return self._upload(bucket, request, query, body)
        if not path["name"]:
            return Answer(HTTPStatus.OK, bucket.list_page(query))

        name = unquote(path["name"])
        if request.command == "DELETE":
            bucket.require("delete")
            bucket.get(name)
            del bucket.objects[name]
            return Answer(HTTPStatus.NO_CONTENT)
        if path["target"]:
            copied = bucket.put(unquote(path["target"]), bucket.get(name).data)
            return Answer(HTTPStatus.OK, {"done": True, "resource": copied})
        if query.get("alt") != "media":
            return Answer(HTTPStatus.OK, bucket.describe(name))

        first, _, last = request.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")
        return Answer(HTTPStatus.OK, bucket.get(name).data[int(first) : int(last) + 1 if last else None])

    def _upload(self, bucket: Bucket, request: Exchange, query: dict[str, str], body: bytes) -> Answer:
        if query["uploadType"] == "multipart":
            boundary = request.headers.get_param("boundary")
            _, metadata, data, _ = (part.partition(b"\n\n")[2] for part in body.split(f"--{boundary}".encode()))
            return Answer(HTTPStatus.OK, bucket.put(json.loads(metadata)["name"], data.removesuffix(b"\n")))

        if request.command == "DELETE":
            del self._uploads[query["upload_id"]]
            return Answer(_CANCELLED)
        if "upload_id" in query:
            return self._uploads[query["upload_id"]].add(bucket, request.headers["Content-Range"], body)

        bucket.require("create")
        upload_id = uuid.uuid4().hex
        self._uploads[upload_id] = Upload(json.loads(body)["name"])
        location = f"http://{request.headers['Host']}{request.path}&upload_id={upload_id}"
        return Answer(HTTPStatus.OK, headers=(("Location", location),))
