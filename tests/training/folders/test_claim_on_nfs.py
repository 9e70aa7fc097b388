"""The claim of a folder on real NFS, where a host without power keeps its locks."""

from __future__ import annotations

import pytest

from plugins.rdzv_folder.tests.nfs import run_python

pytestmark = [pytest.mark.needs_nfs, pytest.mark.exhaustive, pytest.mark.timeout(900)]


def test_a_second_job_is_refused_and_a_requeue_starts_within_15_s_of_a_power_loss():
    assert run_python("-m", "tests.training.folders.claim_on_nfs") == 0
