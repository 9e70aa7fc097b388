"""The verdict of the tests does not depend on the shell that starts them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from rdzv_testing.suite import eventually

ROOT = Path(__file__).parents[2]
PROXY = "http://127.0.0.1:9"


def after_a_clean_start(expression: str, **variables: str):
    imports = "import json, os; from scripts.clean_start import *"
    program = f"{imports}; start_clean(); start_clean(); print(json.dumps({expression}))"  # twice, as under xdist
    variables |= {name: os.environ[name] for name in ("LD_LIBRARY_PATH", "PYTHONHOME") if name in os.environ}
    return json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=variables, timeout=60))


def test_only_known_variables_stay():
    go = "RDZV_ENDPOINT SLURM_JOB_ID KUBERNETES_SERVICE_HOST PET_NNODES https_proxy COLUMNS TMPDIR A_NEW_SCHEDULER"
    stay = "HOME PIP_INDEX_URL RDZV_ACCEPT RDZV_FUZZ_EXAMPLES RDZV_STORM_SEED COMPARE_LAST"
    shell = dict.fromkeys(f"{go} {stay} KUBECONFIG".split(), "mine")
    found = after_a_clean_start("dict(os.environ)", **shell)
    assert [name for name in shell if found.get(name) == "mine"] == stay.split()
    assert found["KUBECONFIG"] == os.devnull


def test_our_programs_come_before_those_of_the_user(tmp_path):
    found = after_a_clean_start("os.get_exec_path()", PATH=f"{tmp_path}:{tmp_path}/missing")
    assert found == [os.path.dirname(sys.executable), str(tmp_path)]


@pytest.mark.parametrize(
    ("shell", "proxy", "direct"),
    [
        ({}, None, None),
        ({"https_proxy": PROXY}, PROXY, "localhost,127.0.0.1,::1"),
        ({"https_proxy": PROXY, "NO_PROXY": "index.example"}, PROXY, "index.example,localhost,127.0.0.1,::1"),
        ({"https_proxy": PROXY, "no_proxy": "*"}, None, None),
    ],
)
def test_an_install_still_gets_the_proxy(shell, proxy, direct):
    found = after_a_clean_start("proxies_for_installs()", **shell)
    assert (found.get("https_proxy"), found.get("no_proxy")) == (proxy, direct)


A_TEST = """
import os, pathlib, signal, subprocess, tempfile
from rdzv_testing.suite import eventually

def test_it():
    here = pathlib.Path(__file__).parent
    assert os.umask(0o022) == 0o022
    assert "RDZV_ENDPOINT" not in os.environ
    assert tempfile.gettempdir() != str(here)
    for number in signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1:
        assert subprocess.call(["sh", "-c", f"kill -{number:d} $$"]) == -number
    with subprocess.Popen("cat", stdin=subprocess.PIPE) as program:
        (here / "running").touch()
        eventually("the logout", (here / "logged out").exists, within=100)
    assert program.returncode == 0
"""


def test_a_test_starts_clean_under_nohup_and_outlives_a_logout(tmp_path):
    def begin_under_nohup() -> None:
        os.setsid()
        os.umask(0o077)
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGUSR1):
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    (tmp_path / "test_it.py").write_text(A_TEST)
    command = [sys.executable, "-m", "pytest", "-n1", "-p", "conftest", f"--rootdir={tmp_path}", tmp_path]
    shell = os.environ | {"RDZV_ENDPOINT": "mine", "TMPDIR": str(tmp_path), "PYTEST_ADDOPTS": ""}
    with subprocess.Popen(
        [*command, f"--basetemp={tmp_path}/tmp"], cwd=ROOT, env=shell, preexec_fn=begin_under_nohup
    ) as tests:
        eventually("the test", lambda: (tmp_path / "running").exists() or tests.poll() is not None, within=100)
        assert tests.returncode is None
        os.killpg(tests.pid, signal.SIGHUP)
        (tmp_path / "logged out").touch()
    assert tests.returncode == 0


def test_plain_pytest_without_the_tools_says_what_to_run():
    program = "import sys, pytest; sys.modules['hypothesis'] = None; sys.exit(pytest.main())"
    shell = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=shell, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stderr.startswith("This Python lacks hypothesis. Run `make test`")
