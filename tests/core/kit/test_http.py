"""HTTP responses, in all the forms that a server or a proxy may send."""

from __future__ import annotations

import pytest

from rdzv_core.kit.http.response import Response

SIZED = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nDate: today \r\n\r\nbody"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\ndate: today\r\n\r\n"


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


@pytest.mark.parametrize("size", [1, 7, 1000])
@pytest.mark.parametrize(
    "data", [SIZED, CHUNKED + chunk(b"bo") + chunk(b"dy") + chunk(b""), b"HTTP/1.1 100 Continue\r\n\r\n" + SIZED]
)
def test_consecutive_responses_are_parsed_from_pieces_of_any_size(data, size):
    response = Response()
    for _ in range(2):
        response.expect()
        for at in range(0, len(data), size):
            assert not response.is_complete
            response.feed(data[at : at + size])
        assert (response.status, response.headers[b"date"], response.take_body()) == (200, b"today", b"body")
        assert response.keeps_connection


def test_a_connection_that_the_server_will_close_is_not_kept():
    response = Response()
    response.feed(SIZED.replace(b"Date: today", b"Connection: close"))
    assert (response.is_complete, response.keeps_connection) == (True, False)


@pytest.mark.parametrize(
    ("before", "last", "text"),
    [
        (SIZED[:-1], b"", "closed the connection"),
        (CHUNKED + chunk(b"body"), b"", "closed the connection"),
        (SIZED, SIZED, "not HTTP"),
        (CHUNKED, b"no number\r\n", "not HTTP"),
        pytest.param(b"HTTP/1.1 200 OK\r\nEndless: ", b"x" * 70_000, "more than", id="endless head"),
    ],
)
def test_a_wrong_response_is_refused(before, last, text):
    response = Response()
    response.feed(before)
    with pytest.raises(ConnectionError, match=text):
        response.feed(last)


def test_streamed_response_limits_line_length_but_not_total_size(monkeypatch):
    monkeypatch.setattr("rdzv_core.kit.http.response.LARGEST_ANSWER", 200)
    response = Response()
    response.feed(CHUNKED + chunk(b"li"))
    for _ in range(100):
        response.feed(chunk(b"ne\nli"))
        assert response.take_lines() == [b"line"]
    response.feed(chunk(b"x" * 150))
    assert response.take_lines() == []
    with pytest.raises(ConnectionError, match="more than 200"):
        response.feed(chunk(b"x" * 150))
