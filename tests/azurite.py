"""Azurite, Microsoft's emulator of Azure Storage, as a :class:`tests.s3.BucketServer`."""

from __future__ import annotations

import base64
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import fsspec
import pytest

from rdzv_core.kit.servers import ProgramServer
from tests.s3 import OwnBucket, forget_clients

ACCOUNT = "dummy"
KEY = base64.b64encode(b"dummydummy").decode()
VARIABLE = "AZURE_STORAGE_CONNECTION_STRING"


class Azurite(ProgramServer):
    kind = "azurite"
    scheme = "az"
    start_timeout = 120.0

    def __init__(self) -> None:
        super().__init__(binary=Path(__file__).parents[1] / "build/azurite/node_modules/.bin/azurite-blob")

    @property
    def endpoint(self) -> str:
        return f"{self.host}:{self.port}"

    def program_arguments(self, folder: Path) -> list[str]:
        place = [f"--blobHost={self.host}", f"--blobPort={self.port}", f"--location={folder}"]
        return [*place, "--disableTelemetry", "--skipApiVersionCheck", "--silent"]

    def program_environment(self) -> dict[str, str]:
        return {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}", "PATH": os.environ["PATH"]}

    def is_program_ready(self, said: str) -> bool:
        return "successfully listens" in said

    def client_variables(self, port: int) -> dict[str, str]:
        return {VARIABLE: f"DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={KEY};{_endpoint(port)}"}

    def open_files(self) -> fsspec.AbstractFileSystem:
        connection = self.client_variables(self.port)[VARIABLE]
        return fsspec.filesystem("az", connection_string=connection, use_listings_cache=False)

    def restrict(self, bucket: OwnBucket, patch: pytest.MonkeyPatch, *, may_write: bool) -> None:
        from azure.storage.blob import generate_container_sas

        rights = "rcwl" if may_write else "rl"
        expiry = datetime.now(UTC) + timedelta(hours=1)
        signature = generate_container_sas(ACCOUNT, bucket.name, account_key=KEY, permission=rights, expiry=expiry)
        patch.setenv(VARIABLE, f"{_endpoint(self.port)};SharedAccessSignature={signature}")
        forget_clients("az")


def _endpoint(port: int) -> str:
    return f"BlobEndpoint=http://127.0.0.1:{port}/{ACCOUNT}"
