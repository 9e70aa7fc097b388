"""The reader of RESP2 and RESP3."""

import doctest
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rdzv_redis import resp, urls
from rdzv_redis.resp import NotRedis, Push, Reader, Refusal, TooLarge

REPLIES = {
    b"+OK\r\n": b"OK",
    b"-ERR no\r\n": Refusal("ERR no"),
    b"!6\r\nERR no\r\n": Refusal("ERR no"),
    b":-7\r\n": -7,
    b"(12345678901234567890\r\n": 12345678901234567890,
    b",1.5\r\n": b"1.5",
    b"#t\r\n": 1,
    b"$0\r\n\r\n": b"",
    b"$4\r\n\r\n\r\n\r\n": b"\r\n\r\n",
    b"=6\r\ntxt:hi\r\n": b"hi",
    b"$-1\r\n": None,
    b"*-1\r\n": None,
    b"_\r\n": None,
    b"*0\r\n": [],
    b"*2\r\n~1\r\n_\r\n%1\r\n+a\r\n*0\r\n": [[None], [b"a", []]],
    b"|1\r\n+remark\r\n:1\r\n:2\r\n": 2,
    b">1\r\n+news\r\n": Push([b"news"]),
    b">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\n\r\n\r\n": Push([b"message", b"c", b"\r\n"]),
    b">3\r\n$8\r\nsmessage\r\n$1\r\nc\r\n$0\r\n\r\n": Push([b"smessage", b"c", b""]),
    b">3\r\n$7\r\nmessage\r\n$8\r\nc\r\n$1\r\nx\r\n$1\r\ny\r\n": Push([b"message", b"c\r\n$1\r\nx", b"y"]),
}


@given(st.permutations([*REPLIES]), st.integers(1, 400))
def test_replies_are_the_same_in_pieces_of_any_size(order, size):
    data, reader = b"".join(order), Reader()
    found = [reply for at in range(0, len(data), size) for reply in reader.feed(data[at : at + size])]
    assert [(type(one), str(one)) for one in found] == [(type(REPLIES[one]), str(REPLIES[one])) for one in order]


@pytest.mark.fuzz
@given(st.lists(st.sampled_from([*REPLIES, b"*", b"$", b"|", b"%", b"-1", b"3", b"\r\n"]) | st.binary(max_size=3)))
def test_no_bytes_raise_another_error_than_documented(pieces):
    reader = Reader()
    with suppress(NotRedis):
        for piece in pieces:
            reader.feed(piece)


def test_the_limit_is_for_each_reply(monkeypatch):
    monkeypatch.setattr(resp, "LARGEST_ANSWER", 100)
    reader = Reader()
    assert all(reader.feed(b":1\r\n") for _ in range(100))
    with pytest.raises(TooLarge):
        for piece in (b"*1000\r\n", *[b":1\r\n"] * 100):
            reader.feed(piece)


@pytest.mark.parametrize("module", [resp, urls])
def test_the_examples(module):
    failed, tried = doctest.testmod(module)
    assert tried > failed == 0
