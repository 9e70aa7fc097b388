"""The recipes on two real s3fs mounts of one bucket. s3fs keeps a listing until its own host changes the folder."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.needs_conda("buckets"),
    pytest.mark.needs_namespaces,
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.timeout(600),
]

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("recipe", ["ddp", "with_lightning", "with_transformers"])
def test_a_recipe_resumes_from_what_the_other_node_has_saved(tmp_path, recipe):
    # The namespaces have only loopback, and take the servers and the mounts with them.
    isolated = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
    program = [sys.executable, "-m", "tests.docs.resume_on_s3fs", tmp_path, ROOT / f"examples/recipes/{recipe}.py"]
    subprocess.run([*isolated, *program], cwd=ROOT, check=True)
