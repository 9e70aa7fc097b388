"""Reading a text takes linear time. With quadratic time, these tests would run for minutes, and time out."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest

from rdzv_core.endpoint import parse_endpoint, read_local_addr
from rdzv_core.text import mask_output, mask_secrets, read_duration, unexpanded

output = partial(mask_output, environ={"HF_TOKEN": "a" * 30})
endpoint = partial(parse_endpoint, default_port=1, schemes=("s",), allow_list=True)


@pytest.mark.parametrize(
    ("read", "start", "piece"),
    [
        (mask_secrets, "", "://"),
        (mask_secrets, "", '://:x"'),
        (mask_secrets, "?", "pwd"),
        (mask_secrets, "", "secret"),
        (mask_secrets, "", "token="),
        (mask_secrets, "", "token:"),
        (mask_secrets, "", "A_KEY"),
        (mask_secrets, "", "token='"),
        (mask_secrets, "", 'sig: \\" '),
        (mask_secrets, "", "--token "),
        (mask_secrets, "", "--token -"),
        (mask_secrets, "", "Bearer "),
        (mask_secrets, "", "eyJ-"),
        (mask_secrets, "", "a."),
        (mask_secrets, "token=", " "),
        (output, "", "Command '"),
        (output, "Command '['", "a=b "),
        (output, "Command '['", "a/"),
        (output, "Command '[", "'a', "),
        (output, "", "Command ("),
        (output, "", "Command ['a'] "),
        (output, "Command [", "'a', "),
        (output, "", "TimeoutExpired(['a', "),
        (output, "", "TimeoutExpired("),
        (output, "", "\x1b[1"),
        (read_duration, "", "1"),
        (unexpanded, "", "{"),
        (read_local_addr, "", "$("),
        (endpoint, "", ","),
    ],
)
def test_parsers_do_not_hang_on_very_long_input(read, start, piece):
    with suppress(ValueError):
        read(start + piece * 200_000 + "!")


def test_a_secret_after_many_urls_is_masked():
    urls = '"https://data.example/shard",' * 8000
    assert mask_secrets(f"{urls} s://ann:hunter2@db") == f"{urls} s://ann:***@db"
