"""Reads a checkpoint of ``torch.distributed.checkpoint`` from a bucket, with one request for each shard of a tensor.

It builds on private parts of torch's reader. In torch 2.15, that reader seeks back and forth within each shard, and
s3fs reads 50 MB ahead after each seek.
"""

from __future__ import annotations

import io
from typing import Any

from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.checkpoint.fsspec_filesystem import FsspecReader

from rdzv_training.buckets.objects import BucketPath

__all__ = ["BucketReader", "FileSystemReader"]

_BATCH_BYTES = 64 * 2**20
"""From 2.16 on, torch fetches the shards in batches, and holds about four batches at once."""


class BucketReader(FsspecReader):  # type: ignore[misc]
    """A ``storage_reader`` for one checkpoint."""

    def __init__(self, checkpoint: BucketPath) -> None:
        super().__init__(checkpoint.url)
        self.fs.fs = checkpoint.client  # ours outlasts an outage
        self.max_batch_bytes = _BATCH_BYTES

    def _slice_file(self, file: Any, shard: Any) -> io.BytesIO:
        return io.BytesIO(file.fs.cat_file(file.path, start=shard.offset, end=shard.offset + shard.length))
