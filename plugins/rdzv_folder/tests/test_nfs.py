"""The laws on real NFS."""

from __future__ import annotations

import pytest

from plugins.rdzv_folder.tests.nfs import run_python

pytestmark = [pytest.mark.needs_nfs, pytest.mark.exhaustive, pytest.mark.timeout(900)]


@pytest.mark.parametrize("chosen", ["not TestLaws", "TestLaws and nfs3", "TestLaws and nfs4.2"])
def test_on_nfs(chosen):
    light = ["--noconftest", "--disable-plugin-autoload", "-p", "pytest_timeout", "-p", "no:cacheprovider"]
    tests = "plugins/rdzv_folder/tests/on_nfs.py"
    assert run_python("-m", "pytest", "-q", "--tb=short", *light, tests, "-k", chosen) == 0
