"""What the ``torch.distributed.Store`` classes of plugins have in common: the keys of one run, on a server.

torch's C++ side has three pitfalls. It calls some methods by two names. It does not keep the Python half of a store
alive. It passes values as bytes, and wants bytes back.
"""

from __future__ import annotations

import logging
import operator
import secrets
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import Any, ClassVar, SupportsIndex

from rdzv_core.backend import Unpicklable
from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.patience import waiting_until
from rdzv_core.kit.tcp_store import NO_TORCH

try:
    import torch.distributed as dist
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(NO_TORCH, name=error.name) from error

__all__ = ["QueueEmptyError", "ServerStore", "Value", "addend", "dist", "key_list", "value_bytes"]

Value = bytes | bytearray | memoryview | str
"""What may be stored; text is stored as UTF-8."""

QueueEmptyError: type[Exception] = dist.QueueEmptyError
"""torch's error for an empty queue."""

_SMALLEST_INT64 = -(2**63)
_LARGEST_INT64 = 2**63 - 1
_MOST_KEYS_SHOWN = 8
# Seconds. The pause between two tries of a call is random. Its limit doubles from the first value up to the second.
_FIRST_RETRY_PAUSE = 0.02
_LONGEST_RETRY_PAUSE = 1.0

_ALIVE: list[ServerStore] = []
"""Every store ever made, clones too: C++ keeps none alive."""


class ServerStore(dist.Store):  # type: ignore[misc] # torch has no types here
    """The keys of one run on a server.

    Differs from TCPStore: it outlives its users, ``get`` in one thread does not block other threads, and keys expire.
    """

    _network_errors: ClassVar[tuple[type[Exception], ...]] = (RendezvousConnectionError,)
    _logger: ClassVar[logging.Logger] = logging.getLogger(__name__)
    _has_worked = False
    """Whether the server has answered a call of this store."""

    def __init__(self, timeout: timedelta | float) -> None:
        super().__init__()
        self.set_timeout(timeout)
        _ALIVE.append(self)

    __reduce__ = Unpicklable.__reduce__

    def set_timeout(self, timeout: timedelta | float) -> None:
        """Set the timeout of calls that wait. A number is seconds."""
        super().set_timeout(timedelta(seconds=self._seconds(timeout)))

    def fresh(self, rank: int, world_size: int) -> Any:
        """Return an empty ``PrefixStore`` for ``init_process_group``. All ranks call it, and wait for each other.

        The keys of a store outlive a job. Without a new prefix, the next start would read the addresses of dead ranks.
        """
        if not 0 <= rank < world_size:
            raise ValueError(f"Rank {rank} is not in a world of size {world_size}.")

        # Each rank draws a random key. The key of rank 0 becomes the prefix. Each other rank reads that prefix from
        # its own key, where rank 0 writes it.
        own_key = f"fresh/{secrets.token_hex(8)}"
        if rank == 0:
            self._hand_out_prefix(own_key, other_ranks=world_size - 1)
            prefix = own_key
        else:
            prefix = self._ask_for_prefix(reply_key=own_key)
        return dist.PrefixStore(prefix, self)

    def _ask_for_prefix(self, reply_key: str) -> str:
        """Ask rank 0 for the prefix, confirm it, and wait until all ranks have done so.

        The queue ``fresh`` carries both messages: a question is ``?`` and a key for the reply, and a confirmation is
        the prefix.
        """
        self.queue_push("fresh", f"?{reply_key}")
        prefix = self.get(reply_key).decode()
        self.queue_push("fresh", prefix)
        self.get(prefix)  # waits until rank 0 has all confirmations
        return prefix

    def _hand_out_prefix(self, prefix: str, other_ranks: int) -> None:
        """As rank 0, answer the questions of :meth:`_ask_for_prefix` until all other ranks have confirmed."""
        # The queue may still have messages of dead ranks. So only confirmations of this new prefix count.
        for _ in range(other_ranks):
            while (message := self.queue_pop("fresh").decode()) != prefix:
                if message.startswith("?"):
                    self.set(message.removeprefix("?"), prefix)
        self.set(prefix, "complete")

    def clone(self) -> Any:
        """Return another store with the same keys and connections."""
        copy = type(self).__new__(type(self))
        ServerStore.__init__(copy, self.timeout)
        copy.__dict__.update(self.__dict__)
        return copy

    def set(self, key: str, value: Value) -> None:
        """Write ``value``, and wake those that wait for the key."""
        self.multi_set([key], [value])

    def get(self, key: str) -> bytes:
        """Read a value; wait for it up to the store's timeout.

        Raises:
            DistStoreError: Nobody has set it by then.
        """
        return self.multi_get([key])[0]

    @abstractmethod
    def multi_set(self, keys: Sequence[str], values: Sequence[Value]) -> None:
        """Write several values."""

    @abstractmethod
    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Read several values; wait for all of them up to the store's timeout."""

    @abstractmethod
    def delete_key(self, key: str) -> bool:
        """Remove a key. Return whether it existed."""

    def deleteKey(self, key: str) -> bool:
        """Call :meth:`delete_key`: the name that C++ uses."""
        return self.delete_key(key)

    @abstractmethod
    def num_keys(self) -> int:
        """Return the number of keys, with all prefixes."""

    def getNumKeys(self) -> int:
        """Call :meth:`num_keys`: the name that C++ uses."""
        return self.num_keys()

    def has_extended_api(self) -> bool:
        """Return True: append, multi_get and multi_set work."""
        return True

    def _seconds(self, timeout: timedelta | float | None) -> float:
        """Return a timeout in seconds; for None, that of the store."""
        if timeout is None:
            timeout = self.timeout
        if not isinstance(timeout, timedelta):
            timeout = timedelta(seconds=timeout)
        return timeout.total_seconds()

    def _asked[T](self, call: Callable[[], T]) -> T:
        """Make a call of the server, and raise its errors as torch's."""
        try:
            answer = call()
        except self._network_errors as error:
            raise dist.DistNetworkError(str(error)) from error
        except RendezvousError as error:
            raise dist.DistStoreError(str(error)) from error
        self._has_worked = True
        return answer

    def _retry[T](self, call: Callable[[], T], seconds: float | None = None, *, is_repeatable: bool = False) -> T:
        """Make a call, and repeat it after network errors for up to ``seconds``; by default the store's timeout.

        It is not repeated if it cannot succeed, or if it might take effect twice and ``is_repeatable`` is false.
        """
        end = time.monotonic() + self._seconds(seconds)
        pauses = Backoff(_FIRST_RETRY_PAUSE, _LONGEST_RETRY_PAUSE)
        level = logging.WARNING
        while True:
            try:
                with waiting_until(end):  # a slow answer may take all the time that is left
                    return self._asked(call)
            except dist.DistNetworkError as raised:
                error = raised.__cause__  # the client's own error, which _asked() has wrapped
                left = end - time.monotonic()
                if not self._may_retry_after(error, is_repeatable=is_repeatable) or left <= 0:
                    raise
                is_open = self._pause(0)  # a pause of 0 s only tells whether the store is still open
                if not is_open:
                    raise
                self._logger.log(level, "%s. The store retries for up to %.0f s.", str(error).rstrip("."), left)

            level = logging.DEBUG  # one warning for each call is enough
            self._pause(min(pauses.next(), left))

    def _may_retry_after(self, error: BaseException | None, *, is_repeatable: bool) -> bool:
        """Return whether a retry is safe, and can succeed. The error may be of any class in ``_network_errors``."""
        # An error that lacks these attributes counts as not applied, permanent, and not final.
        maybe_applied = getattr(error, "maybe_applied", False)
        if maybe_applied and not is_repeatable:
            return False  # the call might take effect twice
        is_permanent = getattr(error, "permanent", True)
        if not is_permanent:
            return True  # an ordinary outage
        if getattr(error, "is_final", False):
            return False  # the server refuses this very request, such as a value that is too large

        # The server refuses this client, such as for its password. If it has accepted the client before, the settings
        # are right, and the refusal may pass like an outage.
        return self._has_worked

    def _pause(self, seconds: float) -> bool:
        """Sleep before a retry. Return False, and do so early, if the store is closed."""
        time.sleep(seconds)
        return True

    def _timed_out(self, missing: Sequence[str], of: int, seconds: float) -> Exception:
        """Return the error for a wait for ``of`` keys, of which some are still ``missing``."""
        shown = ", ".join(repr(key) for key in missing[:_MOST_KEYS_SHOWN])
        if len(missing) > _MOST_KEYS_SHOWN:
            shown += ", ..."
        return dist.DistStoreError(  # type: ignore[no-any-return]
            f"Timed out after {seconds:.3g} s waiting for keys that nobody has set: {len(missing)} of {of} ({shown}) "
            f"in {self!r}. Did the rank that sets them start, and with the same run id? If it is slow, raise the "
            "wait timeout."
        )


def value_bytes(value: Value) -> bytes:
    """Return the bytes to store.

    Raises:
        TypeError: The value is neither text nor bytes. (``bytes(5)`` would be five zeros.)
    """
    return value.encode() if isinstance(value, str) else bytes(memoryview(value))


def addend(amount: SupportsIndex) -> int:
    """Return the number to add.

    Raises:
        TypeError: It is not a whole number, or needs more than 64 bits.
    """
    number = int(operator.index(amount))
    if not _SMALLEST_INT64 <= number <= _LARGEST_INT64:
        raise TypeError(f"Cannot add {number}: it needs more than 64 bits.")
    return number


def key_list(keys: Iterable[str | bytes]) -> list[str]:
    """Return the keys as a list of strings.

    Raises:
        TypeError: A single string was given instead of a list. Or a key is neither text nor bytes.
    """
    if isinstance(keys, (str, bytes)):
        raise TypeError(f"Expected a list of keys, not {keys!r}; for one key write [{keys!r}].")
    return [key if isinstance(key, str) else str(key, "utf-8") for key in keys]
