"""Whether a restart in the folder /run finds the files that Lightning's savers will write."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from rdzv_training.lightning.files.savers import find_missed, list_series

DEFAULTS = {
    "dirpath": "/run",
    "filename": None,
    "monitor": None,
    "mode": "min",
    "save_last": None,
    "save_top_k": 1,
    "save_weights_only": False,
    "auto_insert_metric_name": True,
    "CHECKPOINT_JOIN_CHAR": "-",
    "CHECKPOINT_EQUALS_CHAR": "=",
    "CHECKPOINT_NAME_LAST": "last",
    "FILE_EXTENSION": ".ckpt",
}
LAST = {"save_last": True}
BEST = {"monitor": "loss", "filename": "best"}
ELSEWHERE = {"dirpath": "/other"}
SLASH = {"filename": "{step}-{val/loss:.2f}"}


@pytest.mark.parametrize(
    ("savers", "missed"),
    [
        ([], None),
        ([{}], None),
        ([BEST], None),
        ([SLASH | LAST], None),
        ([BEST | SLASH | LAST], None),
        ([SLASH | {"auto_insert_metric_name": False}], None),
        ([{"filename": "../run/model"}], None),
        ([{"FILE_EXTENSION": ".full.ckpt"}], None),
        ([ELSEWHERE], "/other/epoch=*-step=*.ckpt"),
        ([{"dirpath": "s3://bucket/run"} | LAST], "s3://bucket/run/last.ckpt"),
        ([SLASH], "/run/step=*-val/loss=*.ckpt"),
        ([{"filename": "sub/{step}", "auto_insert_metric_name": False}], "/run/sub/*.ckpt"),
        ([{"FILE_EXTENSION": ".pt"} | LAST], "/run/last.pt"),
        # A second saver keeps the best model, or milestones.
        ([{}, BEST | ELSEWHERE], None),
        ([{}, ELSEWHERE], None),
        ([LAST, LAST | ELSEWHERE], None),
        ([BEST, ELSEWHERE | {"save_weights_only": True}], None),
        ([BEST | {"save_top_k": -1}, ELSEWHERE], None),
        ([{"monitor": "step", "mode": "max"}, ELSEWHERE], None),
        ([BEST, BEST | ELSEWHERE], None),
        ([{}, LAST | ELSEWHERE], None),
        # The saver in our folder is not enough.
        ([{"monitor": "step"}, ELSEWHERE], "/other/epoch=*-step=*.ckpt"),
        ([BEST, ELSEWHERE], "/other/epoch=*-step=*.ckpt"),
        ([BEST | LAST, ELSEWHERE], "/other/epoch=*-step=*.ckpt"),
        ([LAST | {"save_weights_only": True}, BEST | ELSEWHERE], "/other/best.ckpt"),
        ([{"save_top_k": 0}, BEST | ELSEWHERE], "/other/best.ckpt"),
    ],
)
def test_a_series_is_missed_only_if_a_restart_needs_it(savers, missed):
    savers = [SimpleNamespace(**DEFAULTS | settings) for settings in savers]

    found = find_missed([series for saver in savers for series in list_series(saver, saver.dirpath)], "/run")

    assert (found and str(found)) == missed


def test_a_saver_of_lightning_2_0_has_a_series():
    saver = SimpleNamespace(**DEFAULTS)
    del saver.CHECKPOINT_EQUALS_CHAR
    assert list(map(str, list_series(saver, "/run"))) == ["/run/epoch=*-step=*.ckpt"]
