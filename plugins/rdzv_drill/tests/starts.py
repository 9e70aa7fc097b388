"""Makes up what the drill records of the starts of a job."""

from __future__ import annotations

from dataclasses import replace

from rdzv_drill.judging.starts import Ending, Start
from rdzv_drill.probe.records import Batch, Input, State, Update


def update(n: int, rank: int = 0, optimizer: int = 1, **changes) -> Update:
    """Step ``n`` of a right script. A change is a field of any record; ``{n}`` in its texts stands for the step."""

    def fill(value):
        value = value(n) if callable(value) else value
        return value.format(n=n) if isinstance(value, str) else value

    def changed(record):
        return replace(record, **{name: fill(value) for name, value in changes.items() if hasattr(record, name)})

    state = State(weights=f"w{optimizer}.{n}", moments=f"m{optimizer}.{n}", rates=(n / 10,))
    batch = Batch(inputs=inputs(f"x{rank}.{{n}}")(n), random={"torch": "unused"})
    place = {"pid": rank, "rank": rank, "world": 2, "step": n, "optimizer": optimizer, "at": 10.0 + n}
    return changed(Update(**place, kind="Adam", shapes=f"s{optimizer}", state=changed(state), batch=changed(batch)))


def inputs(*texts: str):
    """A text that begins with ``=`` is computed by a module."""
    return lambda n: tuple(Input(fingerprint=text.format(n=n), is_computed=text[0] == "=") for text in texts)


def start(steps, changes=None, *, only=None, optimizers=(1,), **fields) -> Start:
    """Two ranks make these steps. ``only`` names the rank or the optimizer that gets the changes."""
    updates = []
    for count, n in enumerate(steps, 1):
        for place in ({"rank": rank, "optimizer": number} for rank in (0, 1) for number in optimizers):
            own = (changes or {}) if (only or {}).items() <= place.items() else {}
            updates.append(replace(update(n, **place, **own), step=count))
    usual = {"ending": Ending.KILLED, "last_step": 5, "began": 6.0, "save_steps": (2,), "updates": tuple(updates)}
    return Start(name="second", **usual | fields)


FIRST, REPEATED = range(1, 6), range(3, 6)
