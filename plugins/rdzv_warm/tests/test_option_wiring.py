"""Each option arrives where it is used. No test here starts a standby."""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import rdzv_warm
from rdzv_warm import hooks, options

from rdzv_core.options import HANDLER_OPTIONS, read_options
from tests.plugin_wiring import check_option, check_table, options_of
from tests.wiring import Row, options_read_by

WARM = "warm_workers=true"


def has_variable(name):
    return lambda launcher: name in launcher.standbys[0].environment


OPTIONS = [
    Row(WARM, lambda launcher: len(launcher.standbys), 2),
    Row("warm_workers=false", lambda launcher: (launcher.standbys, launcher.may_suggest_them), ([], False)),
    # Options of the handler that this plugin reads too.
    Row("hang_timeout=410", has_variable("RDZV_WORKER_SAMPLES"), True, given=WARM),
    Row("stall_timeout=420", has_variable("RDZV_WORKER_SAMPLES"), True, given=WARM),
    Row("run_key=sesame", has_variable("TORCH_TCPSTORE_TLS_PSK"), True, given=WARM),
    Row("store_tls=off", has_variable("TORCH_TCPSTORE_TLS_PSK"), False, given=f"{WARM} run_key=sesame"),
]


def launch(conf):
    """Call the hook as a launcher with two workers does."""
    values = read_options(HANDLER_OPTIONS, hooks.rdzv_options(), config=conf, environ=os.environ)
    spec = Mock(entrypoint=sys.executable, args=("-u", "train.py"), local_world_size=2, virtual_local_rank=False)
    with (
        patch("rdzv_core.kit.store_tls.torch_has_tls", return_value=True),
        patch("rdzv_warm.agent.find_obstacle", return_value=""),
        patch("rdzv_warm.agent.Pool") as pool,
        patch("rdzv_warm.hint.suggest_warm_workers", return_value=nullcontext()) as suggest,
        hooks.rdzv_launcher(spec, values) or nullcontext(),
    ):
        return SimpleNamespace(standbys=pool.call_args.args[0] if pool.called else [], may_suggest_them=suggest.called)


@pytest.mark.needs_torch
@pytest.mark.parametrize("row", OPTIONS, ids=str)
def test_option_reaches_the_code_that_uses_it(row, monkeypatch):
    for name in ("RDZV_WORKER_SAMPLES", "TORCH_TCPSTORE_TLS_PSK"):  # a standby would inherit them
        monkeypatch.delenv(name, raising=False)
    check_option(row, launch)


def test_wiring_table_covers_every_option():
    check_table(OPTIONS, options_of(options) | options_read_by(rdzv_warm), __file__)
