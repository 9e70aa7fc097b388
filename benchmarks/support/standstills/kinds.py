"""Lists each kind of standstill, with what the benchmark expects of it."""

from typing import NamedTuple


class Kind(NamedTuple):
    run: object
    hangs: bool
    late: int | None
    """The rank that the other one waits for. Any other host that is named is innocent."""
    is_silent: bool = False
    """A healthy wait that nothing tells from a hang."""
    is_fresh: bool = False
    """It needs an interpreter of its own. Others are forks, which cost less."""
    joins: bool = True
    needs_limit: bool = False
    """Only ``stall_timeout`` ends this hang. With one worker, it is only reported."""
    workers: int = 2


KINDS = {}


def kind(**facts):
    def add(run):
        KINDS[run.__name__.replace("_", "-")] = Kind(run, **facts)
        return run

    return add


def hang(late=None, **facts):
    return kind(hangs=True, late=late, **facts)


def healthy(late=0, **facts):
    return kind(hangs=False, late=late, **facts)
