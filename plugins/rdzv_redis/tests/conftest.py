"""Servers for the tests: one Valkey and one Redis per worker, and servers that a test may break."""

from __future__ import annotations

import shutil
import uuid
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import pytest
import redis
import trustme
from rdzv_redis import RedisRendezvousBackend, functions
from rdzv_redis.server import RedisServer
from rdzv_testing.proxy import FaultProxy

from .deployments import Cluster, Sentinels, has_functions, rules_of_trainer, valkey_binary

ACL_USER = "trainer"
ACL_PASSWORD = "p@ss:w/rd%"  # all characters that a URL must escape


def redis_binary() -> Path:
    found = shutil.which("redis-server")
    assert found, "these tests need redis-server on PATH: apt-get install redis-server"
    return Path(found)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark tests that need Debian's redis-server. Without it they are skipped, and counted."""
    for item in items:
        if {"debian_redis", "guarded_redis"} & set(getattr(item, "fixturenames", ())):
            item.add_marker("needs_redis_server")


@dataclass(frozen=True, kw_only=True)
class Certificates:
    ca: Path
    server: Path
    server_key: Path
    client: Path
    client_key: Path

    @property
    def options(self) -> dict[str, str]:
        return {
            "ssl_ca_certs": str(self.ca),
            "ssl_certfile": str(self.client),
            "ssl_keyfile": str(self.client_key),
        }


@pytest.fixture(scope="session")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    names = {"server": ("localhost", "127.0.0.1"), "client": ("trainer@example.org",)}
    for role, identities in names.items():
        issued = authority.issue_cert(*identities, common_name=role)
        issued.private_key_pem.write_to_path(folder / f"{role}.key")
        with (folder / f"{role}.pem").open("wb") as out:
            for part in issued.cert_chain_pems:
                out.write(part.bytes())
    return Certificates(
        ca=folder / "ca.pem",
        server=folder / "server.pem",
        server_key=folder / "server.key",
        client=folder / "client.pem",
        client_key=folder / "client.key",
    )


@pytest.fixture(scope="session")
def valkey():
    with RedisServer(binary=valkey_binary()) as server:
        yield server


@pytest.fixture(scope="session")
def debian_redis():
    with RedisServer(binary=redis_binary()) as server:
        yield server


@pytest.fixture(scope="session")
def acl_commands():
    """The commands in the README that create a user, one a line, as redis-cli reads them."""
    lines = (Path(__file__).parents[1] / "README.md").read_text().splitlines()
    return [line for line in lines if line.startswith("ACL SETUSER trainer ")]


@pytest.fixture(scope="session")
def acl_rule(acl_commands):
    """The rights of this user."""
    words = " ".join(line.removeprefix("ACL SETUSER trainer ") for line in acl_commands)
    return words.removeprefix("reset on >PASSWORD ")


@pytest.fixture(scope="session")
def acl_file(tmp_path_factory):
    """Two users for the system's Redis: one with the rights in the README, and root for direct access."""
    rules = rules_of_trainer(with_functions=has_functions(redis_binary()))
    rights = " ".join(word for rule in rules for word in rule).replace("PASSWORD", ACL_PASSWORD)

    path = tmp_path_factory.mktemp("acl") / "users"
    path.write_text(f"user default off\nuser root on >root ~* &* +@all\nuser {ACL_USER} {rights}\n")
    return path


@pytest.fixture(scope="session")
def guarded_redis(certificates, acl_file):
    """TLS with certificates on both sides, and a user with access to the keys of runs only."""
    server = RedisServer(
        binary=redis_binary(),
        acl_file=acl_file,
        tls_cert=certificates.server,
        tls_key=certificates.server_key,
        tls_ca=certificates.ca,
    )
    with server:
        if has_functions(server.binary):
            files = "&".join(f"{name}={path}" for name, path in certificates.options.items())
            assert functions.main([f"rediss://root:root@{server.host}:{server.port}?read_timeout=60&{files}"]) == 0
        yield server


@pytest.fixture(scope="session")
def sentinels():
    with Sentinels() as servers:
        yield servers


@pytest.fixture(scope="session")
def cluster():
    with Cluster() as servers:
        yield servers


@pytest.fixture
def own_server():
    """A server that the test may break."""
    with RedisServer(binary=valkey_binary()) as server:
        yield server


@pytest.fixture
def run_id():
    return f"run-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def connect(run_id):
    """Create backends with a long timeout, for busy machines, and close them at the end."""
    made = []

    def connect_to(endpoint, run=run_id, **options):
        options = {"read_timeout": 60.0, **options}
        made.append(RedisRendezvousBackend.connect(endpoint, run, options))
        return made[-1]

    yield connect_to
    for backend in made:
        backend.close()


@pytest.fixture
def proxy(valkey):
    with FaultProxy(valkey.host, valkey.port) as proxy:
        yield proxy


@pytest.fixture
def backend(connect, valkey):
    return connect(valkey.endpoint)


@pytest.fixture
def raw(valkey):
    """A plain redis-py client."""
    with redis.Redis(host=valkey.host, port=valkey.port) as client:
        yield client


@pytest.fixture
def trainer():
    """User and password for an endpoint."""
    return f"{ACL_USER}:{quote(ACL_PASSWORD, safe='')}"
