"""What the author of a backend must change. One mistake can fail several laws, which then give the same advice."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

EMPTY = "Return None for a run that has no register, and do not create one."
WRITE_SECONDS = (
    "Set `write_seconds` to a constant, such as 0.1. Do not measure it, because all nodes of a run need the same "
    "keep-alive interval."
)
COMPARE = "Write if and only if the given token equals the stored one. The token None matches only an empty register."
ATOMIC = (
    "Compare and write in one atomic operation of the store, such as a transaction or a conditional write. "
    "Creating the register must be atomic too."
)
WON = "After a write, return (the given bytes, their new token, True)."
LOST = "If the token does not match, write nothing, and return (the stored bytes, the stored token, False)."
ORDER = "Return the register's bytes first, and their token second."
FRESH_READ = (
    "Return the tuple (bytes, token) of the last write. Read it from the store at each call, not from a cache or a "
    "replica, and commit each write before set_state() returns."
)
STORED = (
    "Commit a write if and only if set_state() returns True. If the backend does so, let the back door's "
    "read_register() read the same key, and return only the register's bytes, or None if there is no register."
)
EXACT_BYTES = (
    "Store the bytes in a binary type, or encode them, as with base64. A register that holds b'' is not empty."
)
NEVER_REPEAT = (
    "Store a new random token with each write, such as secrets.token_hex(8). A hash of the content or a counter can "
    "repeat."
)
OWN_WRITE = "Take the result from the store's conditional write. Equal bytes do not prove that this call wrote them."
DAMAGED_TOKEN = (
    "A damaged token can have any type. Check its type and form before you parse it or send it to the store, and do "
    f"not convert it. {LOST}"
)
THREADS = (
    "Several threads share one backend. Guard its connection and attributes with a lock, or give each call its own."
)
SLOW_RIVALS = (
    "The call timed out while several writers raced for the register. All nodes of a job write it, so the store must "
    "answer each rival in time. Check whether rival writes wait for a lock in the store, and whether your client's "
    "timeout is too short for that."
)
SLOW_THREADS = (  # a thread also times out if another thread has read its answer
    f"{SLOW_RIVALS} If test_one_of_many_rivals_wins passes, check instead whether threads share a connection without a "
    "lock."
)
RUN_KEYS = (
    "Give each run id its own key. Do not drop or replace characters, ignore their case, or shorten the id. If the "
    "store restricts its keys, use a hash of the id."
)
OUR_ERRORS = (
    "Catch the errors of your client library, including its timeouts, and raise rdzv_core.RendezvousConnectionError "
    "instead. rdzv-core then retries the call."
)
SENTENCE = "Write a sentence that says what has failed, at which store, and why."
PERMANENT = "Set permanent=True only if a retry cannot help, as with a wrong password."
NO_RETRY = (
    "Never send a write again, and turn off the retries of your client library. If the connection breaks after a "
    "write was sent, raise RendezvousConnectionError(..., maybe_applied=True)."
)
LATE_WRITE = (
    "The write that failed during the outage may have arrived only now. When a call times out, close its connection or "
    "its client, so that no thread sends the write later."
)
RECONNECT = "Close a connection after an error, and open a new one at the next call."
CLOSE = "close() must release only the connections of this instance, and do nothing if it is called again."
PICKLE = "Inherit rdzv_core.backend.Unpicklable, or let a pickled copy open its own connection to the same run."
FORK = "Keep connections, locks and threads in a rdzv_core.kit.forks.PerProcess, so that a child makes its own."
CREATOR = (
    "Install your package, with an entry point in the group rdzv_core.backends that has the backend's name. Its "
    "function must accept the values of the fixtures `endpoint` and `options`, and pass params.run_id to the backend."
)

_TIMEOUT_WORDS = re.compile(r"\b(timed out|timeout(?!=)|not answer|no answer|deadline exceeded)\b", re.IGNORECASE)
"""How a message tells of a timeout. A setting such as ``timeout=3`` does not."""


@contextmanager
def must_not_raise(
    call: str, remedy: str, *, but: tuple[type[Exception], ...] = (), timeout_remedy: str = ""
) -> Iterator[None]:
    """Turn an exception of the block into a failure with this remedy. Exceptions of the classes in ``but`` pass.

    If there is a ``timeout_remedy``, a timeout gets that remedy instead.
    """
    __tracebackhide__ = True  # pytest then shows the law instead of this function
    passing: tuple[type[Exception], ...] = (AssertionError, *but)  # a failed check has its own remedy
    try:
        yield
    except passing:
        raise
    except Exception as error:
        if timeout_remedy and _is_timeout(error):
            remedy = timeout_remedy

        # The module tells torch's errors from ours, which have the same names.
        kind = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
        raise AssertionError(f"{call} raised {kind}: {str(error).rstrip('.')}. {remedy}") from error


def _is_timeout(error: BaseException) -> bool:
    """Whether the error or one of its causes is a timeout.

    The timeouts of client libraries have no common base class, so the name of the class and the message decide.
    """
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in chain:
        chain.append(cause)
        cause = cause.__cause__ or cause.__context__
    return any("Timeout" in type(each).__name__ or _TIMEOUT_WORDS.search(str(each)) for each in chain)
