"""``store_poll_interval`` sets how often a level-1 backend is read."""

from __future__ import annotations

from random import Random

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryRegister, MemoryStore

from rdzv_core import RendezvousParameters, open_handler
from rdzv_core.options import OptionError
from rdzv_engine.runtime.watchers import WATCH_SECONDS


def handler_on(backend, **options):
    params = RendezvousParameters(backend.name, "", "job", 1, 1, "127.0.0.1", **options)
    return open_handler(params, lambda _: (backend, None))


@pytest.mark.parametrize("wait", ["register", "roster"])
@pytest.mark.parametrize(("seconds", "fewest", "most"), [(None, 145, 165), (2, 38, 46), (5, 17, 23)])
def test_a_longer_interval_lowers_the_count_of_reads(wait, seconds, fewest, most):
    """One wait of a watcher, on a clock that only its pauses move."""
    register, pauses = MemoryRegister(MemoryStore(), "job"), []
    backend = handler_on(register, **({"store_poll_interval": seconds} if seconds else {})).backend
    backend._monotonic, backend._wait, backend._rng = lambda: sum(pauses), pauses.append, Random(1)
    version = backend.roster().version
    register.reads = 0
    assert (backend.wait_state(None, WATCH_SECONDS) if wait == "register" else backend.roster(version, 60)) is None
    assert fewest <= register.reads <= most
    assert max(pauses) <= (seconds or 0.5)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"store_poll_interval": 5.1}, "a third of the TTL .* raise keep_alive_interval"),
        ({"store_poll_interval": 30, "keep_alive_interval": 30}, "raise bootstrap_timeout"),
        ({"store_poll_interval": 0}, "at least 0.05"),
    ],
)
def test_an_interval_that_cannot_work_is_refused(options, said):
    with pytest.raises(OptionError, match=said):
        handler_on(MemoryRegister(MemoryStore(), "job"), **options)


def test_a_short_ttl_needs_no_option_and_a_long_interval_gives_silent_members_more_time():
    register = MemoryRegister(MemoryStore(), "job")
    assert handler_on(register, keep_alive_interval=0.1)._session._settings.poll_delay == 0
    assert handler_on(register, keep_alive_interval=20, store_poll_interval=20)._session._settings.poll_delay == 19.5


def test_poll_interval_is_rejected_for_a_backend_that_is_not_polled():
    with pytest.raises(OptionError, match="'store_poll_interval' cannot work"):
        handler_on(MemoryBackend(MemoryStore(), "job"), store_poll_interval=0.5)
