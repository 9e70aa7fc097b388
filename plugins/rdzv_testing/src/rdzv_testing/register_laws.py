"""The laws of level 1: a register that is written by compare-and-set.

The fixtures and helpers are in ``suite``.
"""

from __future__ import annotations

import functools
import pickle
import random
import time
from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

import pytest

from rdzv_core import RegisterCoordination
from rdzv_core.api import RendezvousParameters
from rdzv_core.backend import CoordinationBackend, RendezvousBackend, Token
from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.registry import get_rendezvous_handler
from rdzv_testing.proxy import ProxyBackDoor
from rdzv_testing.suite import (
    BackDoor,
    ConformanceSuite,
    MakeBackend,
    Power,
    Waiting,
    all_block,
    close,
    needs,
    together,
)

__all__ = ["RegisterConformance"]

LONG = 60.0
"""A TTL that does not end during a test, in seconds."""

RIVALS = 8
"""How many clients write at the same time in a race."""

_LONGEST_RUN_ID = 4096
_FEWEST_WORDS = 4  # a bare "Connection refused" is too short to help the user

NASTY_RUN_IDS = (
    "a",
    "A",
    "a b",
    "a/b",
    "a//b",
    "../a",
    "a\\b",
    "a:b",
    "a.b",
    "a*",
    "a?b",
    "a%2Fb",
    "{a}",
    "a}{b",
    "a\nb",
    "'a'",
    '"a"',
    "ä",
    "a\u0308",
    "日本",
    "-a",
    "x" * 300,
    "x" * 300 + "y",
)
"""Run ids that a careless backend maps to the same keys."""


class RegisterConformance(ConformanceSuite):
    """The tests of a level-1 backend."""

    largest: ClassVar[int] = 1_000_000
    """The largest register that the backend can store, in bytes."""

    # --- reads and writes

    def test_the_name_is_a_word(self, backend: RendezvousBackend) -> None:
        """The name is one word."""
        assert isinstance(backend.name, str)
        assert backend.name.split() == [backend.name]

    def test_a_fresh_register_is_empty(self, backend: RendezvousBackend, back_door: BackDoor, run_id: str) -> None:
        """A new register is empty, also after it was read."""
        assert backend.get_state() is None
        assert backend.get_state() is None
        assert back_door.read_register(run_id) is None

    def test_the_first_write_needs_no_token(self, backend: RendezvousBackend, back_door: BackDoor, run_id: str) -> None:
        """A write without a token succeeds if the register is empty, and returns what it wrote."""
        state, token, did_set = written(backend.set_state(b"first"))
        assert (state, did_set) == (b"first", True)
        assert back_door.read_register(run_id) == b"first"
        assert backend.get_state() == (b"first", token)

    def test_a_write_without_a_token_never_overwrites(
        self, backend: RendezvousBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """A write without a token fails if the register is not empty."""
        token = written(backend.set_state(b"first")).token
        assert backend.set_state(b"second") == (b"first", token, False)
        assert back_door.read_register(run_id) == b"first"

    def test_what_was_written_is_what_everyone_reads(
        self, backend: RendezvousBackend, other: RendezvousBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """After a successful write, all clients read the new bytes."""
        token = None
        for state in (b"one", b"two", b"three"):
            _, token, did_set = written(backend.set_state(state, token))
            assert did_set

            assert backend.get_state() == (state, token)
            content = other.get_state()
            assert content is not None
            assert content[0] == state
            assert back_door.read_register(run_id) == state

    def test_a_write_behind_its_back_is_seen(
        self, backend: RendezvousBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """A write by another program is seen, and makes older tokens stale."""
        token = written(backend.set_state(b"mine")).token
        back_door.write_register(run_id, b"theirs")
        content = backend.get_state()
        assert content is not None
        assert content[0] == b"theirs"
        assert content[1] != token
        assert backend.set_state(b"mine again", token) == (*content, False)

    def test_bytes_are_kept_exactly(self, backend: RendezvousBackend, back_door: BackDoor, run_id: str) -> None:
        """All bytes are stored unchanged: none, NUL, line ends, invalid UTF-8, the largest value."""
        token: Token = None
        largest_value = random.Random(0).randbytes(self.largest)
        for state in (b"", b"\0", b"\0a\0", b" padded \r\n", bytes(range(256)), b"\xff\xfe", largest_value):
            try:
                _, token, did_set = written(backend.set_state(state, token))
            except RendezvousError as error:
                if state is not largest_value:  # the advice about the size would mislead for a small value
                    raise
                advice = "If the store has a lower limit, set the attribute `largest` of the test class."
                raise AssertionError(f"A register of {self.largest} bytes was refused. {advice}") from error
            assert did_set

            content = backend.get_state()
            assert content is not None
            read = content[0]
            stored = back_door.read_register(run_id)
            assert read == state, f"{len(state)} bytes ({state[:12]!r}) came back as {len(read)} ({read[:12]!r})"
            assert stored == state, f"the store does not hold the {len(state)} bytes that were written"

    # --- races

    def test_first_calls_at_once_all_succeed(self, open_backend: MakeBackend, run_id: str) -> None:
        """When all nodes start at the same time, each can write, even if the store has yet to be set up."""

        def first_call(n: int) -> bool:
            return written(open_backend(run_id).set_state(b"%d" % n)).did_set

        did_set = together([functools.partial(first_call, n) for n in range(RIVALS)])
        assert did_set.count(True) == 1

    def test_one_of_many_rivals_wins(self, open_backend: MakeBackend, back_door: BackDoor, run_id: str) -> None:
        """Of several writers with the same token, or without one, exactly one succeeds."""
        rivals = [open_backend(run_id) for _ in range(RIVALS)]
        for turn in range(3):  # in the first, the register is empty, so nobody has a token
            tokens = [token_of(rival) for rival in rivals]
            states = [b"%d by %d" % (turn, n) for n in range(RIVALS)]
            answers = _write_together(rivals, states, tokens)

            winners = [n for n, answer in enumerate(answers) if answer.did_set]
            assert len(winners) == 1, f"{len(winners)} of {RIVALS} rivals were told that they had won"
            assert back_door.read_register(run_id) == states[winners[0]]

    def test_a_loser_is_shown_what_it_lost_to(self, backend: RendezvousBackend, other: RendezvousBackend) -> None:
        """A write that lost returns the winner's bytes and token, and that token is valid."""
        stale = written(backend.set_state(b"start")).token
        token = written(backend.set_state(b"winner", stale)).token
        assert backend.set_state(b"loser", stale) == (b"winner", token, False)
        state, shown, did_set = written(other.set_state(b"loser", stale))
        assert (state, did_set) == (b"winner", False)
        assert written(other.set_state(b"revenge", shown)).did_set

    def test_of_rivals_with_equal_bytes_at_most_one_is_told_yes(self, open_backend: MakeBackend, run_id: str) -> None:
        """Of several writers with the same token and equal bytes, at most one is told that it succeeded."""
        rivals = [open_backend(run_id) for _ in range(RIVALS)]

        # They race twice: for the empty register, without a token, and then with the token of that first write.
        for state, is_first_write in ((b"start", True), (b"equal", False)):
            tokens = [token_of(rival) for rival in rivals]
            assert is_first_write == (tokens[0] is None)
            answers = _write_together(rivals, [state] * RIVALS, tokens)

            winners = [answer for answer in answers if answer.did_set]
            assert len(winners) == 1, f"{len(winners)} of {RIVALS} rivals with equal bytes were told yes"

        # Now one after the other. The second rival finds its bytes in the register, and must still report a loss.
        stale = token_of(rivals[0])
        assert written(rivals[0].set_state(b"again", stale)).did_set
        assert not written(rivals[1].set_state(b"again", stale)).did_set, "the second of two equal writes was told yes"

    def test_it_is_safe_from_many_threads(self, backend: RendezvousBackend) -> None:
        """Threads may share a client: no write is lost when each appends to the register."""
        writes_per_thread = 5

        def append(mark: bytes) -> None:
            wins = 0
            while wins < writes_per_thread:
                before, token = backend.get_state() or (b"", None)  # at first, the register is empty
                if written(backend.set_state(before + mark, token)).did_set:
                    wins += 1

        marks = [b"a", b"b", b"c", b"d", b"e", b"f"]
        together([functools.partial(append, mark) for mark in marks])

        content = backend.get_state()
        assert content is not None
        expected = b"".join(marks) * writes_per_thread
        assert sorted(content[0]) == sorted(expected)  # the threads may have written in any order

    # --- tokens

    def test_a_stale_token_never_wins(self, backend: RendezvousBackend, back_door: BackDoor, run_id: str) -> None:
        """After a write, older tokens are stale."""
        first = written(backend.set_state(b"one")).token
        second = written(backend.set_state(b"two", first)).token
        assert first != second
        assert backend.set_state(b"late", first) == (b"two", second, False)
        assert back_door.read_register(run_id) == b"two"

    def test_a_stale_token_never_wins_even_if_the_old_bytes_come_back(
        self, backend: RendezvousBackend, other: RendezvousBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """A token stays stale when the same bytes are written again."""
        old = written(backend.set_state(b"A")).token
        between = written(other.set_state(b"B", old)).token
        present = written(other.set_state(b"A", between)).token
        assert old != present
        assert backend.set_state(b"C", old) == (b"A", present, False)
        assert back_door.read_register(run_id) == b"A"

    @needs(Power.ROLL_BACK)
    def test_a_stale_token_never_wins_even_if_the_store_counts_again(
        self, backend: RendezvousBackend, other: RendezvousBackend, back_door: Any, run_id: str
    ) -> None:
        """A store that was rolled back does not repeat tokens."""
        base = written(backend.set_state(b"base")).token
        back_door.snapshot()
        lost = written(backend.set_state(b"lost in the failover", base)).token
        back_door.roll_back()

        # A backend whose tokens are a plain counter would give this write the token of the write that was rolled back.
        survivor = written(other.set_state(b"survivor", token_of(other))).token
        assert survivor != lost
        assert not written(backend.set_state(b"late", lost)).did_set
        assert back_door.read_register(run_id) == b"survivor"

    def test_no_token_wins_against_an_emptied_register(
        self, backend: RendezvousBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """If the register was lost, a write with an old token fails, and returns None."""
        token = written(backend.set_state(b"before")).token
        back_door.wipe(run_id)
        assert backend.set_state(b"after", token) is None
        assert backend.get_state() is None
        assert back_door.read_register(run_id) is None

    def test_a_damaged_or_foreign_token_is_a_lost_race(
        self, backend: RendezvousBackend, open_backend: MakeBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """A write with any other token loses, without an error."""
        elsewhere = open_backend(f"{run_id}-elsewhere")
        foreign = written(elsewhere.set_state(b"state")).token
        token = written(backend.set_state(b"state")).token
        for wrong in (*damaged(token), foreign):
            answer = backend.set_state(b"intruder", wrong)
            assert answer == (b"state", token, False), f"with the token {wrong!r}"
            assert back_door.read_register(run_id) == b"state", f"with the token {wrong!r}"

    # --- runs and clients

    def test_two_runs_never_meet(self, open_backend: MakeBackend, run_id: str) -> None:
        """Each run has its own register, even if the ids are similar or contain special characters."""
        # The special characters stand at the beginning of an id, and at its end.
        names = [f"{nasty}{run_id}" for nasty in NASTY_RUN_IDS]
        names += [f"{run_id}{nasty}" for nasty in NASTY_RUN_IDS]
        clients = {name: open_backend(name) for name in names}

        # If two ids shared a register, the second would find the write of the first.
        for name, client in clients.items():
            assert client.get_state() is None, f"run {name!r} is not empty at first"
            assert written(client.set_state(name.encode())).did_set, f"run {name!r} is not empty at first"

        for name, client in clients.items():
            content = client.get_state()
            assert content is not None
            assert content[0] == name.encode(), f"run {name!r} met another"

    def test_the_longest_run_id_works_or_is_refused_with_a_sentence(
        self, open_backend: MakeBackend, run_id: str
    ) -> None:
        """A run id of 4,096 characters has its own register, or gives a ``RendezvousError`` that explains itself."""
        # Some stores compress their keys, so the id is random. The two differ only at their end.
        filler = random.Random(0).randbytes(_LONGEST_RUN_ID).hex()
        shared_start = (run_id + filler)[: _LONGEST_RUN_ID - 1]

        try:
            first = open_backend(shared_start + "a")
            second = open_backend(shared_start + "b")
            token = written(first.set_state(b"first")).token
            assert first.get_state() == (b"first", token)
            assert second.get_state() is None, "two long run ids that differ at their end share one register"
        except RendezvousError as error:
            refusal = str(error)
        else:
            return
        assert len(refusal.split()) >= _FEWEST_WORDS, f"the error for a long run id is no sentence: {refusal!r}"

    def test_close_is_idempotent_and_leaves_the_store_alone(
        self, open_backend: MakeBackend, back_door: BackDoor, run_id: str
    ) -> None:
        """Closing a client, even twice, does not change the store."""
        leaving = open_backend(run_id)
        staying = open_backend(run_id)
        written(leaving.set_state(b"stays"))
        close(leaving)
        close(leaving)

        assert back_door.read_register(run_id) == b"stays"
        content = staying.get_state()
        assert content is not None
        _, token = content
        assert written(staying.set_state(b"goes on", token)).did_set

    def test_it_survives_pickling_or_refuses_with_a_sentence(self, backend: RendezvousBackend) -> None:
        """A client can be pickled, or the error names its class."""
        written(backend.set_state(b"state"))

        try:
            pickled = pickle.dumps(backend)
        except (TypeError, pickle.PicklingError, RendezvousError) as refusal:
            sentence = str(refusal)
            assert type(backend).__name__ in sentence, f"the refusal does not name the class: {sentence!r}"
            fewest_words = 6  # Python's own "cannot pickle 'X' object" is too short to help the user
            assert len(sentence.split()) >= fewest_words, f"the refusal is no sentence: {sentence!r}"
        else:
            twin = pickle.loads(pickled)  # noqa: S301  (this test has made the pickle)
            try:
                assert twin.get_state() == backend.get_state()
            finally:
                close(twin)

    def test_two_nodes_meet_at_the_endpoint(
        self, backend: RendezvousBackend, endpoint: str, options: dict[str, Any], run_id: str
    ) -> None:
        """The installed backend makes handlers from an endpoint and options, and two of them complete a round."""
        pytest.importorskip("torch")
        # Without `peer_connections`, the nodes keep no connections to each other to show that they are alive.
        options = {"join_timeout": self.deadline + self.slack, "peer_connections": False, **options}
        parameters = RendezvousParameters(
            backend.name, endpoint, run_id, min_nodes=2, max_nodes=2, local_addr="127.0.0.1", **options
        )
        nodes = [get_rendezvous_handler(parameters) for _ in range(2)]

        try:
            rounds = together([node.next_rendezvous for node in nodes])
            assert sorted((each.rank, each.world_size) for each in rounds) == [(0, 2), (1, 2)]
        finally:
            for node in nodes:
                node.shutdown()

    @needs(Power.COUNT)
    def test_a_node_opens_no_more_connections_than_stated(
        self, backend: RendezvousBackend, back_door: Any, run_id: str
    ) -> None:
        """A node has at most ``connections`` open at once, also while it leads, waits and writes the history."""
        # A node needs the calls of a CoordinationBackend. For a backend that has only a register, an adapter adds them.
        node = backend if isinstance(backend, CoordinationBackend) else RegisterCoordination(backend, run_id=run_id)
        back_door.most_connections()  # each call also resets the maximum, so this one makes the count begin here
        for seq in (1, 2):  # connections that the first round leaves open add to those of the second
            _lead_one_round(node, seq)

        most = back_door.most_connections()
        assert most <= self.connections, (
            f"{type(self).__name__} states that a node opens at most {self.connections} connections, "
            f"but it had {most} open at once"
        )

    # --- failures

    @needs(Power.CUT)
    def test_a_lost_connection_is_a_connection_error_in_time(self, backend: RendezvousBackend, back_door: Any) -> None:
        """Calls fail in time while the store is unreachable, and work again afterwards."""
        self.fails_without_a_store(backend, back_door.cut, back_door.mend)

    @needs(Power.SILENCE)
    def test_a_silent_store_is_a_connection_error_in_time(self, backend: RendezvousBackend, back_door: Any) -> None:
        """Calls fail in time while the store does not answer, and work again afterwards."""
        self.fails_without_a_store(backend, back_door.silence, back_door.mend)

    @needs(Power.CUT)
    def test_the_random_numbers_of_the_job_are_left_alone(
        self, open_backend: MakeBackend, back_door: Any, run_id: str
    ) -> None:
        """A backend does not use the global random generator, not even during an outage.

        Otherwise a job that seeds it would not be reproducible, and nodes with the same seed would choose the same
        pauses.
        """
        before = random.getstate()
        self.fails_without_a_store(open_backend(run_id), back_door.cut, back_door.mend)
        assert random.getstate() == before

    @needs(Power.LOSE_ANSWER)
    def test_an_unsure_write_says_so_or_finds_out(
        self, backend: RendezvousBackend, back_door: Any, run_id: str
    ) -> None:
        """If the answer to a write is lost, the backend finds out what happened, or sets ``maybe_applied``."""
        token = written(backend.set_state(b"before")).token
        back_door.lose_next_answer()
        try:
            maybe_applied = written(backend.set_state(b"unsure", token)).did_set
        except RendezvousConnectionError as error:
            maybe_applied = error.maybe_applied

        assert maybe_applied, f"set_state() was reported as lost, or as surely not applied. {lost_answer(back_door)}"
        assert back_door.read_register(run_id) == b"unsure", f"The write was not applied. {lost_answer(back_door)}"

    # --- forked children

    def test_a_forked_child_has_its_own_connections(self, backend: RendezvousBackend) -> None:
        """A child of ``fork()`` may use and close its parent's backend. Data loaders and workers are such children."""
        token = written(backend.set_state(b"parent")).token

        def write() -> None:
            assert written(backend.set_state(b"child", token)).did_set
            close(backend)

        self.in_a_child(functools.partial(close, backend))  # the first child closes the backend without having used it
        self.in_a_child(write)

        # The parent's client still works, and loses against the child's write.
        late = written(backend.set_state(b"late", token))
        assert (late.state, late.did_set) == (b"child", False)

    # --- helpers

    def fails_without_a_store(self, backend: RendezvousBackend, cut: Any, mend: Any) -> None:
        """Check that reads and writes fail in time between ``cut()`` and ``mend()``, and work again afterwards."""
        if callable(cut):
            token = written(backend.set_state(b"before")).token
        else:
            # Suites for the first release write b"before" themselves, and call this with (backend, back_door, token).
            back_door = cut
            token = mend
            cut = back_door.cut
            mend = back_door.mend

        cut()
        try:
            self.fails_in_time(backend.get_state, "get_state()")
            self.fails_in_time(functools.partial(backend.set_state, b"during", token), "set_state()")
        finally:
            mend()

        content = backend.get_state()
        assert content is not None
        state, current_token = content
        assert state in (b"before", b"during")  # a write that has failed may have arrived all the same
        assert written(backend.set_state(b"after", current_token)).did_set

    def fails_in_time(self, call: Callable[[], object], name: str = "the call") -> None:
        """Check that the call raises a connection error in time."""
        began = time.monotonic()
        try:
            answer = call()
        except RendezvousConnectionError as error:
            text = str(error)
        else:
            pytest.fail(f"{name} returned {answer!r} without a store; it must raise RendezvousConnectionError")
        took = time.monotonic() - began

        assert took <= self.deadline + self.slack, f"{name} took {took:.1f} s to notice a lost connection"
        assert len(text.split()) >= _FEWEST_WORDS, f"the error of {name} is no sentence: {text!r}"


class WriteAnswer(NamedTuple):
    """The answer of ``set_state``: what the register holds now, and whether this call wrote it."""

    state: bytes
    token: Token
    did_set: bool


def _write_together(clients: list[RendezvousBackend], states: list[bytes], tokens: list[Token]) -> list[WriteAnswer]:
    """Let each client write its state with its token, all at the same time."""
    calls = []
    for client, state, token in zip(clients, states, tokens, strict=True):
        calls.append(functools.partial(client.set_state, state, token))
    return [written(answer) for answer in together(calls)]


def _lead_one_round(node: CoordinationBackend, seq: int) -> None:
    """Make as many calls at once as a leader ever does.

    One thread waits for the register, one waits for the *roster* (the list of live nodes), one renews the leader's
    lease, and one adds to the run's history. ``seq`` numbers the node's announcements, and must grow with each round.
    """
    # The announcement enters the roster, and its answer has the register's token. Nobody reads the node's record.
    empty_record = b""
    token = node.announce("leader", seq, empty_record, LONG).token
    roster = node.roster()
    assert roster is not None

    waits: list[Waiting[object]] = [
        Waiting(functools.partial(node.wait_state, token, LONG)),
        Waiting(functools.partial(node.roster, roster.version, LONG)),
    ]
    calls: list[Callable[[], object]] = [
        functools.partial(node.keep_alive, "leader", seq, LONG),
        functools.partial(node.remember, b"entry", LONG),
    ]
    together(calls)
    _give_time_to_begin(waits)

    # The write ends the wait for the register, and the announcement ends the wait for the roster.
    new_state = b"round %d" % seq
    written(node.set_state(new_state, token))
    changed_record = b"%d" % seq  # differs from that of the round before, so this is a change of the roster
    node.announce("other", seq, changed_record, LONG)
    for wait in waits:
        wait.result()


def _give_time_to_begin(waits: list[Waiting[object]]) -> None:
    """Pause briefly, so that the threads can connect and begin to wait. A wait that ends early is no failure here."""
    all_block(waits)


def lost_answer(back_door: object) -> str:
    """Say which answer the back door has dropped, if it knows."""
    if not isinstance(back_door, ProxyBackDoor):
        return ""
    requests = back_door.proxy.unanswered
    lost = f"The proxy dropped the answer to {requests[-1][:80]!r}" if requests else "The proxy dropped no answer"
    return f"{lost}. It must be the write's: the back door's `write` says how to recognise one."


def written(answer: tuple[bytes, Token, bool] | None) -> WriteAnswer:
    """Check the form of an answer of ``set_state``, and return it. The write may have lost: see ``did_set``."""
    assert answer is not None, "set_state answered that the register is empty and was not written"
    state, token, did_set = answer
    assert isinstance(state, bytes)
    assert token is not None, "None is no token: it means that the register is empty"
    assert isinstance(did_set, bool)
    return WriteAnswer(state, token, did_set)


def token_of(backend: RendezvousBackend) -> Token | None:
    """Return the current token, or None if the register is empty."""
    content = backend.get_state()
    return None if content is None else content[1]


def damaged(token: Token) -> list[Token]:
    """Return tokens of several types that differ from this one."""
    wrong: list[Token] = [0, 1, -1, True, 10**40, 1.5, "", "0", "1", "x", "ä", b"", b"\xff\xfe", (), (1, "x"), object()]
    wrong += [[token], {"token": token}, str(token) + " ", repr(token)]  # the real token, wrapped or as text

    # Near misses, in the type of the real token.
    match token:
        case str() | bytes() | tuple():
            wrong += [token[:-1], token * 2, token[::-1]]
        case int():
            wrong += [token + 1, token - 1, -token, float(token) + 0.5]
        case _:  # a type of the backend's own, which we cannot alter
            pass

    # By chance, a candidate may equal the real token.
    return [candidate for candidate in wrong if candidate != token]
