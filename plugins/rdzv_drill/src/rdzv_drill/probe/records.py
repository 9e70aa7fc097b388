"""What the probe notes of a job."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A word of the workers' command line, or one of their environment variables."""

    name: str
    checksum: int
    """The checksum of its value, which may be a secret."""
    is_about_resume: bool = field(compare=False)
    """Its name or its value suggests that. The same value may name a checkpoint only in a later start."""


@dataclass(frozen=True, kw_only=True)
class Launch:
    """What one torchrun passes on to its workers."""

    arguments: tuple[Setting, ...]
    variables: tuple[Setting, ...]


@dataclass(frozen=True, kw_only=True)
class Input:
    """A tensor that has entered the model."""

    fingerprint: str
    is_computed: bool = False
    """A module has made it, so it may depend on rounding and on dropout."""


@dataclass(frozen=True, kw_only=True)
class Delivery:
    """The last batch that a ``DataLoader`` has delivered."""

    indices: str | None
    """The fingerprint of its indices in the dataset; None for a dataset without indices."""
    parts: tuple[str, ...]
    """The fingerprints of its tensors."""
    has_workers: bool = False
    """Other processes have loaded it, with random numbers of their own."""
    samples: str | None = None
    """The fingerprint of the samples that the epoch draws from; None if they are unknown."""
    left: int | None = None
    """The batches that remain in the epoch, by the loader's length."""
    is_new_epoch: bool = False
    """The loader has begun its pass since the previous update."""
    is_shuffled: bool = False


@dataclass(frozen=True, kw_only=True)
class Batch:
    """The data since the previous update of any optimizer."""

    inputs: tuple[Input, ...] = ()
    deliveries: dict[str, Delivery] = field(default_factory=dict)
    """By a name of the loader that is the same in each start."""
    random: dict[str, str] = field(default_factory=dict)
    """The fingerprint of each global generator, before the forward pass."""
    drawn: tuple[str, ...] = ()
    """The generators that were used outside the model. They may have chosen or changed the inputs."""
    spent: tuple[str, ...] = ()
    """The generators that were used from the forward pass to the end of the update."""


class Role(str, Enum):
    """What a tensor is to the training."""

    TRAINED = "trained"
    COPY = "copy"
    """A weight that no optimizer trains: it is frozen, or an average."""
    STATISTICS = "statistics"
    """A buffer of a layer such as BatchNorm. No step reads it, but the trained model does."""
    BUFFER = "buffer"
    CACHE = "cache"
    """A buffer that its module keeps out of ``state_dict()``."""
    UNREADABLE = "unreadable"


@dataclass(frozen=True, kw_only=True)
class TensorInfo:
    """A tensor that the process holds before an update."""

    name: str
    """The same in each start, but not unique."""
    full_name: str
    """With its path in the model, for the report."""
    role: Role
    value: str = ""
    """Its fingerprint."""
    earlier: tuple[str, ...] = ()
    """The values of a buffer at the save, and before the forward pass."""
    is_used: bool = False
    """Its module was called since the previous update."""
    has_changed: bool = False
    """An earlier survey saw a different value."""
    is_snapshot: bool = False
    """The optimizer has had the same value."""
    numbers: tuple[float, ...] = ()
    """A few of its numbers, for comparisons with a tolerance."""
    epsilon: float = 0.0
    """The relative rounding error of its type."""
    is_on_cpu: bool = True


@dataclass(frozen=True, kw_only=True)
class State:
    """What an optimizer has before an update. After a resume, all of it comes from the checkpoint."""

    weights: str
    moments: str
    """The optimizer's state and settings, without the learning rate."""
    rates: tuple[float, ...]
    schedules: tuple[tuple[str, str], ...] = ()
    """The class of each scheduler, and a text for what it will do. The text is empty if that is not known."""
    scale: float | None = None
    """Of the gradient scaler."""
    counters: dict[str, str] = field(default_factory=dict)
    """The numbers in the schedulers whose future is not known, by class and attribute."""
    moved: str = "0"
    """A hexadecimal mask of the weights that have changed since the previous update began."""


@dataclass(frozen=True, kw_only=True)
class Update:
    """One call of ``step()`` of one optimizer."""

    pid: int
    rank: int
    world: int
    step: int
    """The highest number of updates that an optimizer has made in this process."""
    optimizer: int
    """Counted from 1, in the order of their first updates."""
    kind: str
    """The optimizer's class."""
    shapes: str
    """The fingerprint of the shapes of its parameters."""
    state: State
    batch: Batch
    at: float
    """The monotonic time of its end."""
    turn: int = 0
    """It grows with each update. All ranks begin a step with the same number."""
    thread: int = 0
    is_skipped: bool = False
    """A gradient scaler has left it out."""
    survey: tuple[TensorInfo, ...] = ()
    """Only rank 0 has one, in the steps after a start, a load or a save."""


@dataclass(frozen=True, kw_only=True)
class Save:
    """A state that the script has saved after a step."""

    step: int
    has_optimizer: bool = False


@dataclass(frozen=True, kw_only=True)
class Interruption:
    """A save in which the job was killed."""

    step: int
    path: str
    is_damaged: bool
    """The file is incomplete. Otherwise the kill came just before the script replaced it."""
