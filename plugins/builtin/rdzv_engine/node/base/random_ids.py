"""Random ids, from the session's own generator, so that the simulator can repeat them."""

from __future__ import annotations

from random import Random


def random_id(rng: Random) -> str:
    """Return 48 random bits as text. That is enough to tell apart the jobs, rounds and writes of one run."""
    return f"{rng.getrandbits(48):012x}"
