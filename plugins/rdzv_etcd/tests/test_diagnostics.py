"""What ``rdzv doctor`` says of an etcd cluster, and of the user's rights."""

from __future__ import annotations

import pytest
from rdzv_etcd import EtcdRendezvousBackend
from rdzv_etcd.diagnostics import examine_leases
from rdzv_etcd.target import target_of

from rdzv_core.command import main
from rdzv_core.endpoint import Endpoint

from .conftest import Raw, after, text


@pytest.fixture
def examine(capsys, monkeypatch):
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "6")
    monkeypatch.setattr(Endpoint, "is_loopback", False)  # the cluster is on other hosts

    def examine(endpoint):
        status = main(["doctor", "--endpoint", endpoint])
        return status, capsys.readouterr().out

    return examine


def test_doctor_warns_about_a_server_without_authentication_or_tls(etcd35, examine):
    status, said = examine(f"etcd://{etcd35.endpoint}")
    assert status == 0
    assert "warning  TLS         There is no TLS" in said
    assert (
        "warning  rights      Authentication is off: everybody who reaches etcd can read and change all keys." in said
    )
    assert "warning  server      This is etcd 3.5.1, with a quorum. Members: 1. It can lose 0 of them." in said
    assert "this version can lose data" in said


def test_doctor_accepts_a_restricted_user_warns_about_root_and_fails_without_login(guarded_etcd, trainer, examine):
    status, said = examine(f"etcd://{trainer}@{guarded_etcd.endpoint}")
    assert status == 0
    assert "ok       rights      This user may not read keys outside 'rdzv/'." in said
    assert "warning  leases      Everybody who reaches etcd can renew the leases of your nodes" in said

    status, said = examine(f"etcd://root:root@{guarded_etcd.endpoint}")
    assert status == 0
    assert "warning  rights      The user 'root' may read keys outside 'rdzv/'" in said

    status, said = examine(f"etcd://{guarded_etcd.endpoint}")
    assert status == 1
    assert "failure  access " in said
    assert "it requires a user and a password" in said


def test_doctor_warns_about_access_outside_the_key_prefix(guarded_etcd, examine):
    """Its role has the prefix without the slash at the end."""
    raw = Raw(guarded_etcd, password="root")
    raw.call("auth/user/add", {"name": "wide", "password": "secret"})
    raw.call("auth/role/add", {"name": "wide"})
    permission = {"permType": "READWRITE", "key": text("rdzv"), "range_end": text(after("rdzv"))}
    raw.call("auth/role/grant", {"name": "wide", "perm": permission})
    raw.call("auth/user/grant", {"user": "wide", "role": "wide"})

    status, said = examine(f"etcd://wide:secret@{guarded_etcd.endpoint}")

    assert status == 0
    assert "warning  rights      The user 'wide' may read keys outside 'rdzv/'" in said
    assert "'etcdctl user get wide --detail' lists its permissions." in said


def test_doctor_fails_without_permission_for_the_key_prefix(guarded_etcd, trainer, examine):
    status, said = examine(f"etcd://{trainer}@{guarded_etcd.endpoint}?key_prefix=other")
    assert status == 1
    assert "this user may not use these keys" in said


def test_both_apis_say_when_the_register_expires(backend, etcd35, run_id):
    for each in (backend, EtcdRendezvousBackend(etcd35.get_client(), run_id, ttl=900)):
        assert each.expires_in() is None
        each.set_state(b"state")
        assert 600 < each.expires_in() <= 900


def test_run_with_only_a_history_is_listed_in_remembered_runs(backend, run_id):
    assert run_id not in backend.remembered_runs()
    backend.remember(b"entry", 600)
    assert run_id in set(backend.remembered_runs()) - set(backend.runs())


def test_lease_warning_applies_only_to_remote_password_logins_without_a_certificate(certificates, monkeypatch):
    def is_warned(user, options):
        return any(examine_leases(target_of(f"https://{user}127.0.0.1", options, {})))

    assert not is_warned("ann:secret@", {})
    monkeypatch.setattr(Endpoint, "is_loopback", False)
    assert is_warned("ann:secret@", {})
    assert not is_warned("ann:secret@", certificates.options)
    assert not is_warned("", {})
