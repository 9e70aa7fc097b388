"""What a checkpoint stores for an exact resume. It has only plain values, which load without rdzv-core."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, fields
from typing import Any

from rdzv_training.lightning.resume.private import SaverMemory


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """None stands for a fact that the checkpoint lacks, as one does that was saved without the callback."""

    stop_rules: list[str] | None = None
    """The rules of the ``EarlyStopping`` callbacks that have stopped the training."""
    trainable: dict[str, bool] | None = None
    """With a callback for fine-tuning: by name, whether a parameter or the statistics of a layer are trained."""
    weight_types: dict[str, int] | None = None
    """How many weights of each type the optimizers train."""

    is_settled: bool = False
    """Nothing was due any more, not even the update of a plateau scheduler."""
    is_epoch_cut: bool | None = None
    """The training was ending before the last batch of its epoch."""
    metrics: dict[str, Any] | None = None
    """Those of rank 0."""
    savers: dict[str, SaverMemory] = field(default_factory=dict)

    gradient_order: list[str] = field(default_factory=list)
    """The names of the parameters, in the order by which DDP has filled its buckets."""

    seed: str | None = None
    """That of ``seed_everything()``."""
    data_lengths: list[int] | None = None
    """The length of each loader's dataset; 0 if it has none."""
    repeated_batch_count: int = 0
    """The batches whose gradients had accumulated. No checkpoint has these, so a resume computes them again."""
    positions: list[str] = field(default_factory=list)
    """The position of each rank, as text."""

    def stored(self) -> dict[str, Any]:
        """Return the value for a checkpoint."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        return values | {"savers": {key: asdict(memory) for key, memory in self.savers.items()}}

    @classmethod
    def read(cls, stored: dict[str, Any]) -> Entry:
        """Read what :meth:`stored` has returned. Fields of a later release are ignored."""
        values = {each.name: stored[each.name] for each in fields(cls) if each.name in stored}
        values["savers"] = {key: SaverMemory(**memory) for key, memory in values.get("savers", {}).items()}
        return cls(**values)
