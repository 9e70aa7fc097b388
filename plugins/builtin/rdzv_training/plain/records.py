"""What a checkpoint of a dict contains. It is a stored format, which later releases must read::

model.pt, optimizer.pt, ...   rank 0's tree of each part, as from ``torch.save``; None stands for a DTensor
_extras.pt                    the same for our own part
rank-3.pt                     a rank's :class:`Record`, as plain dicts
.metadata, __3_0.distcp       only with DTensors: those, and the other tensors of their models, as from DCP
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any, Literal

from rdzv_training.plain.trees import TreePath

FORMAT = 1
"""It rises only if earlier releases would misread a checkpoint. They ignore a new field."""

type Unit = Literal["epochs", "steps"]
type Moment = dict[str, Any]
"""See the module ``moments``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """Where the loop goes on. It is the same on all ranks."""

    unit: Unit
    number: int
    """The value that ``epochs()`` or ``steps()`` yields first."""
    batch_count: int | None = None
    """How many batches of that epoch are done; None if its pass has not begun."""
    pass_length: int = 0
    """The batches in the whole pass; 0 if that is unknown."""
    global_batch: int = 0
    """The samples in one batch of each rank; 0 if that is unknown."""
    idle_index: int | None = None
    """An earlier pass has trained on no batch from this index on."""
    has_left: bool = False
    """The script has left its loop and called ``finish()``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Way:
    """How one rank gets back to the position. All but the first two fields are for a position within a pass."""

    at_save: Moment
    bucket_orders: dict[str, list[str]] = field(default_factory=dict)
    at_epoch: Moment | None = None
    at_pass: Moment | None = None
    had_processes: bool = False
    """The loader had kept its processes from an earlier pass."""
    loader_state: Any = None
    next_batch: int | None = None
    """The checksum of the batch that is due, if a resume can repeat that batch exactly."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """One rank's file."""

    world: int
    is_tied_to_world: bool
    """Parameters, moments or positions in the data differ between the ranks."""
    position: Position
    way: Way
    names: list[str]
    """Of all parts and generators."""
    weight_types: dict[str, int]
    added_groups: dict[str, dict[int, list[int]]]
    """By optimizer, and by the number of a group that the loop has added: its parameters' places in the models."""
    trees: dict[str, Any] | None
    """This rank's trees. Rank 0 has None, because each of its trees has a file."""
    shared: list[TreePath]
    """The tensors that these trees lack, because they equal rank 0's."""
    shards: dict[TreePath, dict[str, Any]]
    """For each DTensor, what ``shards.read`` needs."""
    on_device: list[TreePath]
    """The tensors that a load must move to the device, because their owners do not."""


def encode(record: Record) -> dict[str, Any]:
    """Return what loads with ``weights_only``, and without rdzv-core."""
    return _to_dict(record) | {"format": FORMAT, "position": _to_dict(record.position), "way": _to_dict(record.way)}


def decode(content: dict[str, Any]) -> Record:
    """Return what :func:`encode` was given."""
    nested = {"position": _from_dict(Position, content["position"]), "way": _from_dict(Way, content["way"])}
    return _from_dict(Record, content | nested)


def name_part_file(name: str) -> str:
    """Return the file of rank 0's tree of a part."""
    return f"{name}.pt"


def name_rank_file(rank: int) -> str:
    """Return the file of a rank's record."""
    return f"rank-{rank}.pt"


def _to_dict(value: Any) -> dict[str, Any]:
    return {each.name: getattr(value, each.name) for each in fields(value)}  # asdict() would copy the tensors


def _from_dict[T](kind: type[T], content: dict[str, Any]) -> T:
    known = {each.name for each in fields(kind)}  # type: ignore[arg-type]
    return kind(**{name: value for name, value in content.items() if name in known})
