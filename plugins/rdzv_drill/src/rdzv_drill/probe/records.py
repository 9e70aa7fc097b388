"""What the probe notes of a job. A fingerprint is a short text: equal values have equal fingerprints."""

from __future__ import annotations

from dataclasses import dataclass, field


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
    copies: tuple[str, ...] = ()
    """The fingerprints of parameters that no optimizer trains, such as a moving average."""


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
    is_skipped: bool = False
    """A gradient scaler has left it out."""
