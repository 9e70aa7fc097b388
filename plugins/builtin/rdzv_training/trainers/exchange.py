"""Brings each rank's random generators into a checkpoint that only rank 0 writes."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from rdzv_training.trainers.resuming import warn

_WAIT = 10.0
"""Seconds that rank 0 waits for the other ranks, which save at the same moment."""
_SHORT_WAIT = 1.0
"""The same after a save that has lacked a rank. Without any wait, a rank 0 that is always first would never succeed."""
_POLL_INTERVAL = 0.01
_KEYS_IN_A_REQUEST = 400
"""Keeps an answer below 8 MB, which is TCPStore's limit for a payload. A rank's generators take about 15 kB."""
_PART_BYTES = 4 * 2**20
"""A text with a loader's buffer may exceed that limit, and is sent in parts."""


class Exchange:
    """Passes a text from each rank to rank 0 at a save, through torch's store.

    It needs no collective, so a save on rank 0 alone cannot hang. Each rank has one key for its text, and puts a
    *label* before the text that names the save. Rank 0 takes only texts with the label of its own save.
    The label is followed by the number of further parts, each of which has a key until rank 0 has fetched it.

    Each rank creates an exchange for each training, and a collective must follow before the first save. Otherwise that
    save may lack the texts. The new exchanges replace all earlier ones with this ``prefix``, also of earlier rounds.
    """

    def __init__(self, store: Any, prefix: str, rank: int, world_size: int) -> None:
        self._store = store
        self._prefix = prefix
        self._rank = rank
        self._other_ranks = range(1, world_size)
        self._saves: Counter[int] = Counter()
        """How often each step has been saved. One count for all steps would stay ahead after a save by rank 0 alone."""
        self._wait = _WAIT
        self._has_warned = False
        if not self._other_ranks:
            return

        if rank == 0:
            self._clear_texts()  # multi_get() would block on a key that does not exist
        self._number = self._count_exchanges(rank, add=1)
        """Tells this exchange from the earlier and later ones of its rank."""

    def gather(self, text: str, step: int, barrier: Callable[[], object] | None = None) -> list[str] | None:
        """On rank 0, return the texts of all ranks, by rank; None if one is missing. Other ranks return None.

        A barrier must separate two saves. Equal texts are one object, so that a pickle contains them once.

        Pass a ``barrier`` if all ranks are known to save. A rank that has died then fails the save, and a restart takes
        the last whole checkpoint. A slow rank is awaited.
        """
        if not self._other_ranks:
            return [text]

        self._saves[step] += 1
        if self._rank != 0:
            with suppress(RuntimeError):  # rank 0 warns of it
                self._send(text, step)
        if barrier is not None:
            barrier()
        if self._rank != 0:
            return None

        try:
            received = self._receive(step)
        except RuntimeError as error:  # without its store, the job needs this checkpoint all the more
            self._give_up(step, f"torch's store has failed ({error})")
            return None

        missing = [rank for rank in self._other_ranks if rank not in received]
        if missing:
            self._give_up(step, f"rank {missing[0]} has not sent its own in {self._wait:g} s. Save on all ranks")
            return None

        self._wait = _WAIT
        texts = [text, *(received[rank] for rank in self._other_ranks)]
        return [sys.intern(each) for each in texts]  # pickle then stores equal texts once

    def _send(self, text: str, step: int) -> None:
        # A worker of an earlier round may wake up, and save the very step that the new round saves next.
        if self._count_exchanges(self._rank) != self._number:
            return

        data = text.encode()
        starts = range(_PART_BYTES, len(data), _PART_BYTES)
        keys = self._part_keys(self._rank, len(starts))
        for key in keys:
            self._store.delete_key(key)  # rank 0 may have given up on an earlier save

        # The label comes first. Rank 0 then waits for the parts, however long they take.
        label = self._make_label(self._count_exchanges(0), step)
        self._store.set(self._text_key(self._rank), label + b"%d " % len(keys) + data[:_PART_BYTES])
        for key, start in zip(keys, starts, strict=True):
            self._store.set(key, data[start : start + _PART_BYTES])

    def _receive(self, step: int) -> dict[int, str]:
        """Return the texts for this save that arrive in time, by rank."""
        label = self._make_label(self._number, step)
        deadline = time.monotonic() + self._wait
        received: dict[int, str] = {}
        while True:
            is_last_try = time.monotonic() >= deadline
            missing = [rank for rank in self._other_ranks if rank not in received]
            for rank, value in zip(missing, self._fetch(missing), strict=True):
                if value.startswith(label):
                    received[rank] = self._complete(rank, value.removeprefix(label))

            if len(received) == len(self._other_ranks):
                self._clear_texts()  # or each poll of the next save would fetch them again
                return received
            if is_last_try:
                return received
            time.sleep(_POLL_INTERVAL)

    def _complete(self, rank: int, beginning: bytes) -> str:
        """Return the whole text of a rank. ``beginning`` is what follows its label."""
        count, _, first_part = beginning.partition(b" ")
        parts = [first_part]
        for key in self._part_keys(rank, int(count)):
            parts.append(self._store.get(key))
            self._store.delete_key(key)
        return b"".join(parts).decode()

    def _fetch(self, ranks: list[int]) -> list[bytes]:
        keys = [self._text_key(rank) for rank in ranks]
        values = []
        for start in range(0, len(keys), _KEYS_IN_A_REQUEST):
            values += self._store.multi_get(keys[start : start + _KEYS_IN_A_REQUEST])
        return values

    def _clear_texts(self) -> None:
        keys = [self._text_key(rank) for rank in self._other_ranks]
        self._store.multi_set(keys, [""] * len(keys))

        # A write gets no answer. Only after a read is it certain that this one cannot erase a text of the next save.
        self._store.check(keys[:1])

    def _give_up(self, step: int, reason: str) -> None:
        self._wait = _SHORT_WAIT
        if not self._has_warned:
            self._has_warned = True
            warn(
                f"A resume from the checkpoint of step {step:,} will draw other random numbers. The checkpoint lacks "
                f"the random generators, because {reason}."
            )

    def _make_label(self, exchange_of_rank_0: int, step: int) -> bytes:
        return f"{exchange_of_rank_0} {step} {self._saves[step]} ".encode()

    def _count_exchanges(self, rank: int, add: int = 0) -> int:
        """Return how many exchanges ``rank`` has created. Unlike get(), add() does not block on a missing key."""
        return int(self._store.add(f"{self._prefix}/exchanges/{rank}", add))

    def _text_key(self, rank: int) -> str:
        return f"{self._prefix}/texts/{rank}"

    def _part_keys(self, rank: int, count: int) -> list[str]:
        return [f"{self._text_key(rank)}/{number}" for number in range(count)]
