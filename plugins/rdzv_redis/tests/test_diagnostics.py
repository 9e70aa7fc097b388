"""What ``rdzv doctor`` says of a Redis server, and of the user's rights."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest
import redis
from rdzv_redis import RedisServer
from rdzv_redis.diagnostics import _examine_version

from rdzv_core.command import main
from rdzv_core.endpoint import Endpoint

from .conftest import ACL_PASSWORD, ACL_USER
from .deployments import connections_per_node, has_functions, valkey_binary

OPEN = "warning  password    The server accepts clients without a password: anyone who can reach it can stop jobs."


@pytest.fixture
def examine(capsys, monkeypatch):
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "60")

    def examine(endpoint, *options):
        status = main(["doctor", "--endpoint", endpoint, *options])
        return status, capsys.readouterr().out

    return examine


@pytest.fixture
def elsewhere(monkeypatch):
    """The server is on another host."""
    monkeypatch.setattr(Endpoint, "is_loopback", False)


def test_doctor_accepts_the_acl_user_from_the_readme(guarded_redis, certificates, trainer, elsewhere, examine):
    where = f"rediss://{trainer}@127.0.0.1:{guarded_redis.port}?{urlencode(certificates.options)}"
    status, said = examine(where)

    assert status == 0, said
    assert "ok       TLS         The connection is encrypted." in said
    assert "ok       rights      This user may use only keys and channels that begin with 'rdzv:{'." in said
    needs_scripts = not has_functions(guarded_redis.binary)
    assert ("EVAL" in said) == needs_scripts
    assert "CONFIG" not in said

    assert "The server's settings and replicas are unknown, because this user may not run INFO." in said
    assert "Run 'ACL SETUSER trainer +info'." in said
    connections = 2 * connections_per_node(guarded_redis.binary)  # the doctor assumes two nodes
    assert f"maxmemory-policy must be noeviction, maxclients at least {connections}." in said
    assert "password" not in said


def test_doctor_fails_if_a_command_permission_is_missing(tmp_path, acl_rule, trainer, examine):
    rule = acl_rule.replace("+fcall", "+eval +evalsha").replace("+zadd ", "")
    (tmp_path / "users").write_text(f"user default off\nuser {ACL_USER} on >{ACL_PASSWORD} {rule}\n")
    with RedisServer(binary=valkey_binary(), acl_file=tmp_path / "users") as server:
        status, said = examine(f"redis://{trainer}@{server.endpoint}")
    assert status == 1
    assert "failure  round trip  Redis at " in said
    assert "this user may not run the command" in said
    assert said.endswith("Nodes cannot meet here.\n")
    assert ACL_PASSWORD not in said


def test_doctor_reports_a_wrong_password_without_showing_it(guarded_redis, certificates, examine):
    where = f"rediss://{ACL_USER}:wr0ng@127.0.0.1:{guarded_redis.port}?{urlencode(certificates.options)}"
    status, said = examine(where)
    assert status == 1
    assert "failure  access " in said
    assert "user name or password is wrong" in said
    assert "wr0ng" not in said


def test_doctor_warns_about_a_server_without_tls_password_or_acl(valkey, elsewhere, examine):
    status, said = examine(f"redis://{valkey.endpoint}")
    assert status == 0
    assert "warning  TLS         There is no TLS" in said
    assert OPEN in said
    assert "warning  rights      This user may also use keys and channels of other teams" in said
    assert "warning  rights      This user may run CONFIG SET, and so can change the server for everybody." in said
    assert "warning  rights      This user may run EVAL, and so can stop the server with an endless script." in said
    assert "ACL SETUSER default res" not in said, "an administrator who does this is locked out"
    assert "ok       server      This is Valkey " in said


@pytest.fixture
def change_user(own_server, acl_commands):
    """Changes the user in the README, on a server where everybody is an administrator."""
    with redis.Redis(host=own_server.host, port=own_server.port) as admin:

        def change_user(rule):
            admin.execute_command("ACL", "SETUSER", "trainer", *rule.split())

        for line in acl_commands:
            admin.execute_command(*line.replace("PASSWORD", "secret").split())
        change_user("+eval +evalsha")  # there are no functions
        yield change_user


def test_doctor_names_a_missing_right_to_read_the_clock(own_server, change_user, examine):
    where = f"redis://trainer:secret@{own_server.endpoint}"
    assert "TIME" not in examine(where)[1]
    change_user("-time")
    status, said = examine(where)
    assert status == 1
    assert "Run 'ACL SETUSER trainer +time'." in said


@pytest.mark.parametrize(
    ("info", "level", "text"),
    [
        ({"redis_version": "5.0.14"}, "warning", "Redis 5.0.14 is too old."),
        ({"redis_version": "6.0.16"}, "ok", "This is Redis 6.0.16."),
        ({"redis_version": "7.2.4", "valkey_version": "8.0.1"}, "ok", "This is Valkey 8.0.1."),
        ({"redis_version": "4.0.0", "kvrocks_version": "2.14.0"}, "ok", "This is Kvrocks 2.14.0."),
    ],
)
def test_doctor_accepts_the_servers_that_the_readme_names(info, level, text):
    finding = _examine_version(info)
    assert (finding.level, finding.text) == (level, text)


def test_doctor_warns_if_the_default_user_needs_no_password(own_server, change_user, elsewhere, examine):
    assert OPEN in examine(f"redis://trainer:secret@{own_server.endpoint}")[1]


def test_doctor_warns_if_the_user_accepts_any_password(own_server, change_user, elsewhere, examine):
    where = f"redis://trainer:secret@{own_server.endpoint}"
    with redis.Redis(host=own_server.host, port=own_server.port) as admin:
        admin.execute_command("ACL", "SETUSER", "default", "resetkeys")
    assert "warning  password" not in examine(where)[1]
    change_user("nopass")
    said = examine(where)[1]
    assert "warning  password    The server accepts the user 'trainer' with any password." in said


@pytest.mark.parametrize(
    ("right", "what"), [("~rdzv:*", "keys"), ("~rdzv*", "keys"), ("~*", "keys"), ("&*", "channels")]
)
def test_doctor_warns_about_access_to_keys_or_channels_of_other_teams(own_server, change_user, examine, right, what):
    where = f"redis://trainer:secret@{own_server.endpoint}"
    change_user(right)
    said = examine(where)[1]
    assert f"warning  rights      This user may also use {what} of other teams" in said
    advice = said.partition("Run 'ACL SETUSER trainer reset")[2].partition("'")[0]
    change_user(f"reset{advice}")
    assert "ok       rights " in examine(where)[1]


@pytest.mark.parametrize(("wait_replicas", "levels"), [(0, []), (1, ["failure"])])
def test_a_single_server_needs_a_replica_only_with_wait_replicas(valkey, connect, wait_replicas, levels):
    findings = connect(valkey.endpoint, wait_replicas=wait_replicas).examine(2)
    assert [finding.level for finding in findings if finding.check == "failover"] == levels


def test_doctor_reports_key_eviction_and_too_low_maxclients(examine):
    settings = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru", "--maxclients", "20"]
    with RedisServer(arguments=settings) as server:
        status, said = examine(f"redis://{server.endpoint}", "--nodes=30")
    assert status == 1
    assert (
        "The server deletes keys when its memory is full (maxmemory-policy allkeys-lru). Jobs then lose nodes." in said
    )
    assert "failure  server      The server takes 20 connections and has " in said
    assert f"and 30 nodes need {30 * connections_per_node(server.binary)}." in said


def test_doctor_warns_if_nodes_exceed_the_tcp_backlog(examine):
    user = ["--user", "plain", "on", ">secret", "~*", "&*", "+@all", "-config"]
    with RedisServer(binary=valkey_binary(), arguments=["--tcp-backlog", "511", *user]) as server:
        where = f"redis://{server.endpoint}"

        said = examine(where, "--nodes=512")[1]
        assert "warning  server      512 nodes may connect at once; the server's tcp-backlog is 511." in said
        assert "Set tcp-backlog in redis.conf, and net.core.somaxconn on its host, to 512 or more." in said

        assert "tcp-backlog" not in examine(where, "--nodes=511")[1]
        assert "to 600 or more." in examine(f"{where}?redis_protocol=2", "--nodes=300")[1]

        # This user may not read the server's settings.
        said = examine(f"redis://plain:secret@{server.endpoint}", "--nodes=512")[1]
        assert "ok       round trip " in said
        assert "tcp-backlog" not in said
