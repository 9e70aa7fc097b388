"""What all example manifests must share. ``in_containers.py`` runs only job.yaml."""

from __future__ import annotations

import pytest

from plugins.rdzv_k8s.tests.cluster import EXAMPLES, job_of

pytestmark = pytest.mark.parametrize("name", ["job.yaml", "jobset.yaml", "kubeflow.yaml", "redis.yaml"])


def test_a_manifest_fails_its_job_at_the_exit_codes_that_the_manual_lists(name):
    lines = (EXAMPLES.parents[1] / "docs/kubernetes.md").read_text().splitlines()
    listed = sorted({int(line.split("|")[2]) for line in lines if line.endswith("| is `Failed` |")})

    (rule,) = [rule for rule in job_of(name)["spec"]["podFailurePolicy"]["rules"] if rule["action"] == "FailJob"]

    assert rule["onExitCodes"]["values"] == listed == [1, 2, 70, 71]
