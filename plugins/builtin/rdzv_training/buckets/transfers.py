"""Uploads, downloads, copies and deletes many objects at once. The log gets the size and the time of each transfer.

A transfer holds at most ``PARALLEL_REQUESTS`` pieces in memory, and each is smaller than ``_LARGE_FILE_BYTES``.
The client may copy each piece once.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from time import monotonic

from rdzv_training.buckets.clients.limits import PARALLEL_REQUESTS, PART_BYTES
from rdzv_training.buckets.objects import BucketPath

logger = logging.getLogger("rdzv_core.worker")

PROGRESS_SECONDS = 10.0
"""The time between two lines about a transfer that still runs."""

_LARGE_FILE_BYTES = 2 * PART_BYTES
"""The client uploads such a file in several parts at once, and a smaller file in one piece."""


class _Transfer:
    """Runs the requests of one transfer in threads, and counts their bytes."""

    def __init__(self, verb: str, where: str, total_bytes: int) -> None:
        self._verb = verb
        self._where = where
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._counting = threading.Lock()
        self._began_at = monotonic()

    def count_bytes(self, count: int) -> None:
        with self._counting:
            self._done_bytes += count

    def run(self, tasks: Iterable[Callable[[], None]], thread_count: int = PARALLEL_REQUESTS) -> None:
        """Wait for all tasks. After an error, no further task starts."""
        threads = ThreadPoolExecutor(thread_count, "rdzv-transfer")
        try:
            pending = {threads.submit(task) for task in tasks}
            while pending:
                done, pending = wait(pending, PROGRESS_SECONDS, FIRST_EXCEPTION)
                for future in done:
                    future.result()
                if pending:
                    self._log(f"{self._verb}: {_describe_size(self._done_bytes)} of", "after")
        finally:
            threads.shutdown(cancel_futures=True)

    def log_end(self) -> None:
        self._log(f"{self._verb} done:", "in")

    def _log(self, beginning: str, preposition: str) -> None:
        size = _describe_size(self._total_bytes)
        seconds = monotonic() - self._began_at
        logger.info("%s %s %s %s %.1f s.", beginning, size, self._where, preposition, seconds)


def upload(target_by_file: Mapping[Path, BucketPath], place: BucketPath) -> None:
    """Upload local files. The log names their ``place``."""
    size_by_file = {file: file.stat().st_size for file in target_by_file}
    transfer = _Transfer("Upload", f"to {place}", sum(size_by_file.values()))

    small_uploads: list[Callable[[], None]] = []
    large_uploads: list[Callable[[], None]] = []
    for file, target in target_by_file.items():
        uploads = large_uploads if size_by_file[file] >= _LARGE_FILE_BYTES else small_uploads
        uploads.append(partial(target.upload, file, transfer.count_bytes))

    transfer.run(small_uploads)
    transfer.run(large_uploads, thread_count=1)
    transfer.log_end()


def download(source_by_file: Mapping[Path, BucketPath], place: BucketPath) -> None:
    """Download listed objects, which nobody overwrites. The log names their ``place``.

    It asks for ranges, because s3fs does not retry a broken connection within its own download of a large file.
    """
    transfer = _Transfer("Download", f"from {place}", count_bytes(source_by_file.values()))

    def download_part(source: BucketPath, file: Path, start: int, end: int) -> None:
        data = source.read_bytes(start, end)
        with file.open("r+b") as opened:
            opened.seek(start)
            opened.write(data)
        transfer.count_bytes(len(data))

    downloads = []
    for file, source in source_by_file.items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"")
        size = count_bytes([source])
        for start in range(0, size, PART_BYTES):
            downloads.append(partial(download_part, source, file, start, min(start + PART_BYTES, size)))

    transfer.run(downloads)
    transfer.log_end()


def copy(stages: Iterable[list[BucketPath]], source: BucketPath, target: BucketPath) -> None:
    """Copy listed objects from one prefix to another. Each stage begins when the one before it is done."""
    stages = list(stages)
    transfer = _Transfer("Copy", f"to {target}", sum(map(count_bytes, stages)))

    def copy_object(path: BucketPath) -> None:
        (target / path.relative_to(source)).copy_from(path)
        transfer.count_bytes(count_bytes([path]))

    for objects in stages:
        transfer.run(partial(copy_object, path) for path in objects)
    transfer.log_end()


def delete(objects: list[BucketPath], place: BucketPath) -> None:
    """Delete listed objects, each with its own request. Only a long deletion is logged, with its ``place``."""
    transfer = _Transfer("Deletion", f"in {place}", count_bytes(objects))

    def delete_object(path: BucketPath) -> None:
        path.unlink()
        transfer.count_bytes(count_bytes([path]))

    transfer.run(partial(delete_object, path) for path in objects)


def count_bytes(objects: Iterable[BucketPath]) -> int:
    """Return the size of listed objects."""
    return sum(path.size or 0 for path in objects)


def _describe_size(size: int) -> str:
    return f"{size / 1e6:.1f} MB" if size >= 100_000 else f"{size} bytes"
