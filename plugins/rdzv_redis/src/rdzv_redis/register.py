"""Reads and writes the register of a run, and waits for its changes, with as few commands and bytes as possible.

Each write sends the register to all nodes. A message can be lost, so a client reads once after it has subscribed. It
can also be late, so a client takes it only if its token is newer than the caller's; otherwise it reads again.

A node also has a channel of its own. On it, rank 0 gets a new round before the others, and each member gets its page.
"""

from __future__ import annotations

import re
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any

from rdzv_core.backend import KeepAliveAnswer, Token
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError

from .answers import data_in, data_or_none
from .keys import RunKeys
from .stream import Word
from .subscription import Channels, Closed, Subscription

__all__ = ["Register"]

_TOKEN = re.compile(r"(?P<count>[0-9]{1,15})\.[A-Za-z0-9_-]{1,32}")  # "<count>.<write id>"
_LOSING_TOKEN = "?"  # noqa: S105 - matches no register
_UNKNOWN: Any = object()  # stands for a register or token that is not known; None would mean an empty register
_ANNOUNCE_SILENCES = 4  # one each for the login, the subscription and the command of an announce, and one as a margin
_WRITE_ID_BYTES = 9  # random; enough that two writes never get the same id
_ANNOUNCE_SECONDS = 0.05  # a node begins to wait and announces itself at the same time, in two threads

type Announce = Callable[[bool], tuple[KeepAliveAnswer, bytes | None]]
"""Announces a node. With True it also returns the register's bytes, if the announce is accepted and there are any."""


class Register:
    """One client's access to the register. Any thread may read and write; one at a time may wait."""

    def __init__(self, channels: Channels, keys: RunKeys) -> None:
        self._link = channels.link
        self._keys = keys
        self._subscription = Subscription(channels, keys.register)

        # The first announce and the first wait share one subscription and one read.
        # Whichever of them acquires this lock subscribes. The lock is never released, so only one can succeed.
        self._right_to_subscribe = threading.Lock()
        # The waits may use the subscription once this is set. An announce that got the lock sets it when it ends.
        # A wait that got the lock sets it at once.
        self._subscription_is_free = threading.Event()
        self._has_node_channel = False
        self._wait_wants_register = False  # a wait expects the register in the answer to the first announce
        # This is the register from that answer, as (state, token). None means that the register is empty.
        # _UNKNOWN means that no answer has brought the register, or that a wait has taken it already.
        self._from_announce: Any = _UNKNOWN

        # What the waits have learned.
        self._page_message = b""
        self._is_lease_free = False  # a leader has given it up, and no wait has reported that yet
        # This is the newest token that a wait has seen. None means that the register is empty.
        # The token is _UNKNOWN at first. It becomes _UNKNOWN again whenever messages may have been lost.
        self._seen_token: Any = _UNKNOWN
        self._token_at_loss: Token | None = None  # the caller's token when a wait found the register empty

    # -- get_state

    def read(self) -> tuple[bytes, Token] | None:
        """Read the register. Its bytes are not sent again if a message has brought them."""
        if not self._subscription.newest:  # no message has come yet
            return self._read_whole()

        token = self._link.command("read the register", "HGET", self._keys.register, "token", read=_parse_token)
        if token is None:
            return None

        # The bytes in the newest message are current only if its token is the one on the server.
        state, token_of_message = _parse_write_message(self._subscription.newest)
        if token_of_message == token and _is_token(token):
            return state, token
        # Either the message is outdated, or another program has written the token. For the latter, this read raises.
        return self._read_whole()

    def _read_whole(self) -> tuple[bytes, Token] | None:
        key = self._keys.register
        token, state = self._link.command("read the register", "HMGET", key, "token", "state", read=_parse_fields)
        if token is None:
            return None

        if state is None or not _is_token(token):
            raise RendezvousStateError(
                f"The register of run {self._keys.run_id!r} at {self._link} (key '{key}') was not written by "
                "rdzv-redis: its token or its state is missing. Delete the key, or choose another run id.",
                run_id=self._keys.run_id,
                backend="redis",
            )
        return state, token

    # -- set_state

    def write(self, script: str, state: bytes, token: Token | None, *audience: str) -> tuple[bytes, Token, bool] | None:
        """Write the register if it still has ``token``, by running the script ``set_state`` or ``set_state_for``.

        Only the latter takes an ``audience``: which node the write wakes, and which nodes get which part of the list
        of members.

        Returns:
            The register after the call, and whether this write has won. None if the register is empty.
        """
        state = bytes(state)
        # The write id becomes part of the new token. So the script recognizes the retry of a write that has won.
        write_id = secrets.token_urlsafe(_WRITE_ID_BYTES)
        arguments: tuple[Word, ...] = (state, _expected_token(token), write_id, *audience)
        keys = (self._keys.register, self._keys.pages)
        parse_reply = partial(_parse_write, state)
        run_script = partial(self._link.run, "write the register", script, keys, read=parse_reply)

        # A failover can lose a write that no replica has. So with wait_replicas, the script writes without a message
        # ("quiet"), and the message follows below, when the replicas have the write.
        replicas = self._link.target.wait_replicas
        if replicas:
            answer, attempt = run_script((*arguments, "quiet"), replicas=replicas)
        else:
            answer, attempt = run_script(arguments)

        has_won = answer is not None and answer[2]  # the answer is (state, token, has won)
        may_have_won_earlier = attempt.may_have_run  # a try whose answer was lost may have run on the server
        if may_have_won_earlier and not has_won:
            raise RendezvousConnectionError(
                f"Redis at {self._link.target} did not answer a write to the register of run {self._keys.run_id!r}, "
                "and now the register holds another write. Ours may have been applied before that: read again before "
                "you retry.",
                maybe_applied=True,
                run_id=self._keys.run_id,
                backend="redis",
            )

        if replicas and has_won:
            # With the same write id and a token that cannot win, the script only sends the message.
            with suppress(RendezvousConnectionError):  # without a message, the next keep-alive shows the write
                run_script((state, _LOSING_TOKEN, write_id))
        return answer

    # -- what saves a node a read

    def take_page(self, name: str) -> bytes | None:
        """Return this page, a part of a round's list of members, if a message has brought it; otherwise None.

        That saves a read. The page is handed out once, and then forgotten.
        """
        message = self._page_message
        encoded_name = name.encode()
        header = b"@%d %b" % (len(encoded_name), encoded_name)  # a page's message is "@<length> <name><page>"
        if not message.startswith(header):
            return None

        self._page_message = b""
        return message.removeprefix(header)

    def subscribe_before(self, node_id: str, announce: Announce) -> KeepAliveAnswer:
        """Call ``announce``, which stores this node's record, and return its answer.

        If neither an earlier call nor a wait has subscribed to the register's changes, subscribe first. If the answer
        then brings the register, keep it, so that the first wait need not read it.
        """
        if not self._has_node_channel:
            self._has_node_channel = True
            self._subscription.add(self._keys.channel_of(node_id))

        is_first = self._claim_first_subscription()
        if not is_first:  # an earlier announce or a wait has subscribed
            answer, _ = announce(False)  # False: do not ask for the register's bytes
            return answer

        try:
            with self._subscription.opening():  # sends the subscription ahead of the announce
                answer, state = announce(self._wait_wants_register)

            if answer.token is None:  # the register is empty
                self._from_announce = None
            elif state is not None and _is_token(answer.token):  # without both, the wait must read the register
                self._from_announce = state, answer.token
            return answer
        finally:
            self._subscription_is_free.set()

    def _claim_first_subscription(self) -> bool:
        """Return True to the first caller only, be it an announce or a wait. So the lock is never released."""
        return self._right_to_subscribe.acquire(blocking=False)

    # -- wait_state

    def wait(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register's token differs from ``token``, and return the register; otherwise return None.

        :meth:`rdzv_core.backend.CoordinationBackend.wait_state` has the details.
        """
        began = monotonic()
        try:
            if self._seen_token is _UNKNOWN:  # as in the first wait; the node's announce may have brought the register
                register = self._take_from_announce(token, began, timeout)
                if register is not None:
                    return register
            return self._wait(token, began, timeout)
        except Closed:  # another thread has closed the backend
            return None

    def _take_from_announce(self, token: Token | None, began: float, timeout: float) -> tuple[bytes, Token] | None:
        """Return the register if it came with the answer to this node's first announce, and the caller can use it.

        That saves the first wait a read. None means that the wait must go on.
        """
        register: tuple[bytes, Token] | None = self._await_announce(token, timeout)

        # If the caller has a token, the announce's register may be older than that, and so is of no use.
        is_usable = register is not _UNKNOWN and token is None
        # A wait whose time is up must return what the server has now, so it reads too.
        if not is_usable or monotonic() - began >= timeout:
            self._subscription.discard()  # the messages from the time before the first wait
            return None

        self._seen_token = None if register is None else register[1]  # a register is (state, token)
        return register

    def _await_announce(self, token: Token | None, timeout: float) -> Any:
        """Give this node's first announce, in another thread, time to begin and end. Return the register it brought.

        The announce and the wait share one subscription. Whichever comes first subscribes.

        Returns:
            The register as (state, token); None if it is empty; ``_UNKNOWN`` if no announce has brought it.
        """
        # A caller without a token needs the register. Ask the announce to bring it, and give that a moment to begin.
        if token is None:
            self._wait_wants_register = True
            self._subscription_is_free.wait(min(timeout, _ANNOUNCE_SECONDS))

        # If no announce has begun by now, the waits subscribe themselves, and no announce will use the subscription.
        if self._claim_first_subscription():
            self._subscription_is_free.set()
        # This blocks only while an announce runs. Each of its steps gives up after `silence` seconds without an answer.
        self._subscription_is_free.wait(_ANNOUNCE_SILENCES * self._link.patience.silence)

        # Take the announce's register only once: for a later wait it would be outdated.
        register, self._from_announce = self._from_announce, _UNKNOWN
        return register

    def _wait(self, token: Token | None, began: float, timeout: float) -> tuple[bytes, Token] | None:
        """Receive pub/sub messages until the register changes, the leader gives up its lease, or the time is up.

        A message with a newer token brings the register itself. If messages may have been lost or late, the register
        is read from the server.
        """
        messages: list[bytes] = []
        while True:
            if not messages:  # this is the first pass, or the last pass has waited in vain
                may_have_missed = self._subscription.open()  # subscribes, unless it is subscribed already
                if may_have_missed:
                    self._seen_token = _UNKNOWN
                # Take the messages that have come, without waiting, if this pass would otherwise read the register or
                # end with a timeout.
                if self._seen_token != token or monotonic() - began >= timeout:
                    messages = self._subscription.next()

            # A message with a newer token saves the read, unless messages may have been lost.
            last_write = self._note_messages(messages)
            if last_write and self._seen_token is not _UNKNOWN:
                state, self._seen_token = _parse_write_message(last_write)
                is_newer = _count_of(self._seen_token) > _count_of(token)
                if is_newer:
                    return state, self._seen_token

            # The last token seen is unknown, or it differs from the caller's and no message has shown it to be newer. A
            # message may have been late, or the server may have lost writes. Only a read can tell.
            if self._seen_token != token:
                register = self._read_whole()
                is_change = self._note_read(register, token)
                if is_change:
                    return register

            # A free lease ends the wait early, so that the caller can become the leader.
            waited = monotonic() - began
            if self._is_lease_free or waited >= timeout:
                self._is_lease_free = False
                return None
            # Block until a message comes. If the client must poll instead, `waited` sets the length of the pause.
            messages = self._subscription.next(timeout - waited, waited=waited)

    def _note_messages(self, messages: list[bytes]) -> bytes:
        """Return the last of the pub/sub messages that tells of a write; empty bytes if none does.

        An empty message says that the leader's lease is free. One that begins with ``@`` has this node's part of the
        list of members. Both are noted.
        """
        last_write = b""
        for message in messages:
            if not message:
                self._is_lease_free = True
            elif message.startswith(b"@"):
                self._page_message = message
            else:
                last_write = message
        return last_write

    def _note_read(self, register: tuple[bytes, Token] | None, token: Token | None) -> bool:
        """Note the register that a wait has read, and return whether that is a change for a caller that has ``token``.

        If the server has lost the register, that counts as a change only once for this token.
        """
        if register is not None:
            _, self._seen_token = register
            self._token_at_loss = None
            return bool(self._seen_token != token)

        # The register is empty. If the caller has a token, the register was lost. Report that once: the next call with
        # the same token waits for the next write.
        was_reported = self._token_at_loss == token
        self._seen_token = token  # so that the wait does not read again until a message comes
        self._token_at_loss = token
        return token is not None and not was_reported


def _is_token(token: object) -> bool:
    """Whether a script of ours may have made this token."""
    return isinstance(token, str) and _TOKEN.fullmatch(token) is not None


def _expected_token(token: Token | None) -> str:
    """Return the script's argument for the caller's token."""
    if token is None:
        return ""  # the register must be empty
    return token if _is_token(token) else _LOSING_TOKEN


def _count_of(token: Any) -> int:
    """Return the counter in a token. It tells a late message from a new one."""
    found = _TOKEN.fullmatch(token) if isinstance(token, str) else None
    return int(found["count"]) if found else 0


def _parse_token(reply: Any) -> str | None:
    token = data_or_none(reply)
    return None if token is None else token.decode("ascii", "replace")


def _parse_fields(reply: Any) -> tuple[str | None, bytes | None]:
    token, state = reply
    return _parse_token(token), data_or_none(state)


def _parse_write(own_state: bytes, reply: Any) -> tuple[bytes, Token, bool] | None:
    """Parse ``[1, token]`` (it has won), ``[0]`` (the register is empty), or ``[0, token, state]``."""
    has_won = reply[0]
    if has_won:
        return own_state, data_in(reply[1]).decode(), True
    if len(reply) == 1:
        return None
    return data_in(reply[2]), data_in(reply[1]).decode("ascii", "replace"), False


def _parse_write_message(message: bytes) -> tuple[bytes, str]:
    """Return the state and the token in the message of a write."""
    token, _, state = message.partition(b" ")
    return state, token.decode("ascii", "replace")
