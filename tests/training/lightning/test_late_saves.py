"""What a checkpoint of Lightning remembers of the saver that is writing it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from rdzv_training.lightning.resume import private
from rdzv_training.lightning.resume.saves import LateSaves


@pytest.mark.parametrize(
    ("awaits_before", "is_validating", "awaits_after"),
    [
        pytest.param(True, True, False, id="this is the save that it has put off"),
        pytest.param(True, False, True, id="it saves after a batch, and again after the validation"),
        pytest.param(False, False, False, id="it has put off no save"),
    ],
)
def test_a_saver_awaits_a_validation_until_it_saves_in_one(monkeypatch, awaits_before, is_validating, awaits_after):
    monkeypatch.setattr(private, "has_own_hooks", lambda _: False)
    saver = SimpleNamespace(state_key="best", monitor="loss", save_top_k=1, _last_global_step_saved=9)
    saver._defer_save_until_validation = awaits_before
    trainer = SimpleNamespace(checkpoint_callbacks=[saver], global_step=12, validating=is_validating)
    saves = LateSaves(SimpleNamespace(trainer=trainer, is_in_batch=False))

    memories = {}
    saver._save_topk_checkpoint = saver._save_last_checkpoint = lambda *_: memories.update(saves.read_memories())
    saves.intercept(private.Wrappers())
    saver._save_topk_checkpoint(trainer, {"loss": 1.0})

    assert memories == {"best": private.SaverMemory(saved_step=12, awaits_validation=awaits_after)}
