"""How well a node reaches the store: outages, retries, and whether it may declare others dead.

An *outage* begins with a failed call, and lasts until the store answers any call. It ends a node after
``store_outage_timeout``. A *trouble* begins with an outage, but lasts until the call that failed works again. The two
differ on a full store, which answers reads and refuses writes. The log reports each trouble once, and then each minute.

A call on a crowded level-1 store fails although the store answers. It counts alike, but the log reports it on its own.
"""

from __future__ import annotations

import math
from collections import deque
from itertools import pairwise
from random import Random

from rdzv_engine.machine.state.rules import Rules

FIRST_RETRY = 0.05
"""Seconds, about, until a failed call is tried again; twice as many each time."""

SLOWEST_RETRY = 1.0
"""Seconds; a failed call is tried again within this time (rule 3)."""

REMINDER_SECONDS = 60.0
"""Seconds between two reports of an outage."""

SLOW_CALL_SECONDS = 0.5
"""A store that needs longer for most calls is called slow."""

SLOW_KEEP_ALIVE_SHARE = 0.25
"""The part of an interval above which a keep-alive is slow. A leader makes several calls between two keep-alives."""

LONGEST_GAP_INTERVALS = 1.5
"""Intervals without contact after which a node is no longer informed (rule 3)."""

RISK_MARGIN = 1.5
"""Intervals before its record expires, from which a node tells its peers that it lives without the store (rule 8)."""

FORGOTTEN_AFTER_TTLS = 2
"""TTLs after which a trouble ends although its failed call was not made again. A leader would retry after one TTL."""

_ROUTINE_CALLS = ("keep_alive", "get_state")
"""A turn without a failure has made these calls, or has not needed them."""

_MOST_DOUBLINGS = 10
"""Only keeps the power small: after thousands of attempts, it would not fit into a float."""

_TIMED_CALLS = 9
"""The store's usual delay is the median of so many calls."""

_RATED_KEEP_ALIVES = 6
_POINTS_TO_BE_SLOW = 2
"""A node has slow keep-alives if its last ``_RATED_KEEP_ALIVES`` have so many points, in total."""


class Contact:
    """Remembers which calls the store has answered."""

    def __init__(self, rules: Rules, rng: Random) -> None:
        self._rules = rules
        self._rng = rng
        self.outage_since: float | None = None
        """When the current outage began, with its first failed call; None if the last call was answered."""
        self.trouble_since: float | None = None
        """When the current trouble began, or None. Unlike an outage, it can go on while other calls are answered."""
        self.failed_call = ""
        """The name of the call that failed last; empty once such a call was answered."""
        self.failed_call_since = 0.0
        """Since when that call has only failed."""
        self.was_ever_answered = False
        self.failed_call_count = 0
        """How many calls have failed in this trouble."""
        self.last_error_text = ""
        self.is_crowded = False
        """The last failed call has only lost its races against other nodes."""
        self.has_reported_trouble = False
        """The log has said that the store is unreachable, or refuses calls, and not yet that it is back."""
        self.retry_at = 0.0
        """No call is tried before this time."""
        self.failed_at = -math.inf
        """When the last call failed."""
        self._unanswered_at = -math.inf
        """The same, but without the records that a full store has refused. They say nothing about speed."""
        self.kept_alive_at = -math.inf
        """When the last keep-alive was sent that has renewed this node's record."""
        self.record_safe_seconds = rules.ttl - RISK_MARGIN * rules.keep_alive_interval
        """After so many seconds from that keep-alive, the record may soon expire."""
        self._report_at = 0.0
        """When to report the trouble again."""
        self._report_crowding_at = -math.inf
        """When to report lost races again. They come and go, so this outlasts a trouble."""
        self._keep_alive_times: deque[float] = deque()
        """When the keep-alives of the last TTL were sent, and one before. Emptied when the store lacks our record."""
        self._call_seconds: deque[float] = deque(maxlen=_TIMED_CALLS)
        """How long the last calls took."""
        self._slow_points: deque[int] = deque(maxlen=_RATED_KEEP_ALIVES)
        """A score for each of the last keep-alives: 0 if it was fast, more if it was slow or followed a failure."""

    @property
    def median_call_seconds(self) -> float:
        """Seconds that the store has needed for a call of late: the median."""
        if not self._call_seconds:
            return 0.0
        return sorted(self._call_seconds)[len(self._call_seconds) // 2]

    @property
    def latest_call_seconds(self) -> float:
        """Seconds that the last answered call took."""
        return self._call_seconds[-1] if self._call_seconds else 0.0

    @property
    def slowness_sentence(self) -> str:
        """A sentence for errors if the store was slow in most of the last calls; otherwise empty."""
        usual = self.median_call_seconds
        if usual <= SLOW_CALL_SECONDS:
            return ""
        return (
            f" The backend is slow: a call takes {usual:.1f} s, and a round needs about seven in a row. Check the load "
            "of the backend and of this host, or raise join_timeout and keep_alive_interval."
        )

    @property
    def trouble_sentence(self) -> str:
        """A sentence for the error of a timeout if there is a trouble; otherwise empty."""
        if self.trouble_since is None:
            return ""
        return f" The backend has failed a call of this node: {self.last_error_text.rstrip('.')}."

    def note_answer(self, call: str, sent: float, now: float) -> bool:
        """The store has answered a call. Returns whether this ends an outage."""
        self._call_seconds.append(now - sent)
        self.was_ever_answered = True
        if call == self.failed_call:
            self.failed_call = ""

        was_outage = self.outage_since is not None
        self.outage_since = None
        return was_outage

    def note_failure(
        self, call: str, cause: str, now: float, *, is_refused_record: bool = False, is_crowded: bool = False
    ) -> bool:
        """Note a failed call, and plan the retry. Return whether to log it: a trouble is logged once a minute.

        ``is_crowded``: the call has only lost races against other nodes, which has a timer of its own for the log.
        ``is_refused_record``: the store answers other calls, but refuses this node's record.
        """
        if self.outage_since is None:
            self.outage_since = now
        if self.trouble_since is None:
            self.trouble_since = now
            self._report_at = now
        if call != self.failed_call:
            self.failed_call = call
            self.failed_call_since = now

        self.failed_call_count += 1
        self.last_error_text = cause
        self.is_crowded = is_crowded
        self.failed_at = now
        if not is_refused_record:
            self._unanswered_at = now

        doublings = min(self.failed_call_count, _MOST_DOUBLINGS)
        pause = min(SLOWEST_RETRY, FIRST_RETRY * 2**doublings)
        self.retry_within(pause, now)
        return self._claim_crowding_report(now) if is_crowded else self._claim_trouble_report(now)

    def _claim_trouble_report(self, now: float) -> bool:
        if now < self._report_at:
            return False
        self._report_at = now + REMINDER_SECONDS
        self.has_reported_trouble = True
        return True

    def _claim_crowding_report(self, now: float) -> bool:
        if now < self._report_crowding_at:
            return False
        self._report_crowding_at = now + REMINDER_SECONDS
        return True

    def end_trouble(self, now: float) -> float | None:
        """After a pass of the node's loop without a failure: end the trouble with the store, if it is over.

        Returns the seconds since its first failed call; None if no trouble ends.
        """
        if self.trouble_since is None or self.outage_since is not None:
            return None  # there is no trouble, or the store has not answered any call since

        # The turn proves nothing about a call that it has not made: a full store may still refuse that call.
        may_still_be_refused = self.failed_call != "" and self.failed_call not in _ROUTINE_CALLS
        if may_still_be_refused and now < self.failed_at + FORGOTTEN_AFTER_TTLS * self._rules.ttl:
            return None

        seconds = now - self.trouble_since
        self.trouble_since = None
        self.has_reported_trouble = False
        self.failed_call = ""
        self.failed_call_count = 0
        return seconds

    def begin_join(self) -> None:
        """Start ``connect_timeout`` again if the store has never answered."""
        if not self.was_ever_answered:
            self.outage_since = None
            self.trouble_since = None

    def retry_within(self, seconds: float, now: float) -> None:
        """Pause for half to all of ``seconds``, at random, so that not all nodes retry at the same moment."""
        self.retry_at = now + self._rng.uniform(0.5, 1.0) * seconds

    def retry_by(self, at: float) -> None:
        """The pause must end by then."""
        self.retry_at = min(self.retry_at, at)

    def note_renewal(self, sent: float, stretch: int = 1) -> None:
        """Note that the keep-alive sent at ``sent`` has renewed this node's record, and when that may soon expire.

        On a slow store, the record is renewed for at least ``stretch`` times the run's TTL.
        """
        self.kept_alive_at = sent
        self.record_safe_seconds = stretch * (self._rules.ttl - RISK_MARGIN * self._rules.keep_alive_interval)

        # Keep one keep-alive that is a TTL old or older: it shows that the contact has lasted for a whole TTL.
        self._keep_alive_times.append(sent)
        while len(self._keep_alive_times) > 2 and self._keep_alive_times[1] <= sent - self._rules.ttl:
            self._keep_alive_times.popleft()

    def rate_keep_alive(self, sent: float, now: float) -> None:
        """Rate an answered keep-alive as fast or slow (rule 11). Call this before :meth:`note_renewal`."""
        seconds = now - sent
        interval = self._rules.keep_alive_interval
        is_first = self.kept_alive_at == -math.inf
        follows_failure = not is_first and self._unanswered_at > self.kept_alive_at  # since the last keep-alive

        if seconds > interval:
            points = _POINTS_TO_BE_SLOW  # a single keep-alive this slow is enough
        elif seconds > SLOW_KEEP_ALIVE_SHARE * interval or follows_failure:
            points = 1  # this counts only if it happens again
        else:
            points = 0
        self._slow_points.append(points)

    @property
    def has_slow_keep_alives(self) -> bool:
        """Whether this node's way to the store is slow or lossy. One short outage does not count."""
        return sum(self._slow_points) >= _POINTS_TO_BE_SLOW

    def is_in_long_outage(self, now: float) -> bool:
        """Whether no call has been answered for so long that this node must not renew its record and lease blindly."""
        return (
            self.outage_since is not None
            and now - self.outage_since > LONGEST_GAP_INTERVALS * self._rules.keep_alive_interval
        )

    def forget_keep_alives(self) -> None:
        """The store holds no record of this node, so its time of unbroken contact starts again."""
        self._keep_alive_times.clear()

    def is_informed(self, now: float) -> bool:
        """Whether this node had contact for a whole TTL, and so may declare silent nodes dead (rule 3).

        After an outage, all records have expired. The first node that returns must not take the others for dead.
        """
        sent = self._keep_alive_times
        if not sent or sent[0] > now - self._rules.ttl:
            return False

        longest_gap = LONGEST_GAP_INTERVALS * self._rules.keep_alive_interval
        if now - sent[-1] > longest_gap:
            return False
        return all(later - earlier <= longest_gap for earlier, later in pairwise(sent))
