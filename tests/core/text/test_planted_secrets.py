"""A secret that is planted in a random text never survives, if it has a form that SECURITY.md promises to mask."""

from __future__ import annotations

import json
import string
import subprocess
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_core.text import mask_output

pytestmark = pytest.mark.fuzz

MARK = "Zq7Xw9Kv"
"""Each secret has this at both ends, so a mask that covers only a part of it fails too."""

ALPHANUMERIC = string.ascii_letters + string.digits
WITHOUT_DELIMITERS = ALPHANUMERIC + "+/=_.~!*$%^|:@#?-"
WITHOUT_QUOTES = WITHOUT_DELIMITERS + " ,;&<>()[]{}"

NAMES = (
    *("password", "PGPASSWORD", "db_passwd", "client_secret", "run_key", "passphrase"),
    *("token", "HF_TOKEN", "accessToken", "api_key", "AWS_SECRET_ACCESS_KEY", "AZURE_OPENAI_KEY"),
)
NEIGHBOURS = (
    *("KeyError:", "it's", "(rank 3)", "'a'", '"b"', "{'lr': 0.1}", "pad_token=None", "C:\\data", "ann@host", "größe"),
    *("https://host:443/a?b=1", "hf://datasets/org/corpus@main", "password='other'", "\x1b[31mred\x1b[0m"),
)
QUOTINGS: tuple[Callable[[str], str], ...] = (
    str,
    repr,
    json.dumps,
    lambda text: repr(text.encode()),
    lambda text: repr(RuntimeError(text)),
    lambda text: f"failed ({text}).",
)
"""How a program may pass the text of one error on in another."""


def secrets(alphabet: str) -> st.SearchStrategy[str]:
    return st.text(alphabet, max_size=12).map(lambda middle: f"{MARK}{middle}{MARK}")


def planted(forms: list[str], alphabet: str) -> st.SearchStrategy[str]:
    """One of the forms, filled in with a secret from this alphabet, and with the name of a secret."""
    return st.builds(str.format, st.sampled_from(forms), name=st.sampled_from(NAMES), secret=secrets(alphabet))


@st.composite
def errors(draw: st.DrawFn, parts: st.SearchStrategy[str]) -> str:
    """The text of an error that has one of the ``parts`` among other words."""
    neighbours = st.lists(st.sampled_from(NEIGHBOURS), max_size=3)
    words = [*draw(neighbours), draw(parts), *draw(neighbours)]
    # Each separator has a space. Without one, the mask takes a URL and the next word for a login.
    separator = draw(st.sampled_from([" ", ", ", " \n"]))
    quote = draw(st.sampled_from(QUOTINGS))
    return quote(separator.join(words))


UNQUOTED_VALUES = [
    *("{name}={secret}", "{name} = {secret}", "{name}: {secret}", "--hf-token={secret}", "f(a=1, {name}={secret})"),
    *("--token {secret}", "--api-key {secret}", "Bearer {secret}", "Authorization: Basic {secret}"),
]
QUOTED_VALUES = [
    *("{name}='{secret}'", '{name}="{secret}"', "{name}=b'{secret}'", "os.environ['{name}'] = '{secret}'"),
    *("{{'{name}': '{secret}'}}", "{{'{name}': b'{secret}'}}", '{{"{name}":"{secret}"}}', "['--token', '{secret}']"),
]
LOGINS = [
    *("redis://ann:{secret}@host:6379/0", "rediss://:{secret}@host", "https://{secret}@host/a.git"),
    *("s3://key:{secret}@bucket/a", "hf://ann:{secret}@datasets/a", "zip://a.csv::https://ann:{secret}@host/b.zip"),
    *("nonnumeric port: '{secret}@host'", "invalid literal for int() with base 10: '{secret}@host'"),
]
QUERIES = [
    *("https://host/a?{name}={secret}", "https://host/a?b=1&sig={secret}&c=2"),
    *("https://host/a?X-Amz-Signature={secret}", "hf://datasets/org/corpus@main/a?token={secret}"),
]


@given(errors(planted(UNQUOTED_VALUES, WITHOUT_DELIMITERS) | planted(QUOTED_VALUES, WITHOUT_QUOTES)))
def test_named_value_never_survives(text: str):
    assert MARK not in mask_output(text, {})


@given(errors(planted(LOGINS, ALPHANUMERIC + string.punctuation) | planted(QUERIES, ALPHANUMERIC + "+/=%_.~-")))
def test_password_or_signature_in_a_url_never_survives(text: str):
    assert MARK not in mask_output(text, {})


@st.composite
def known_tokens(draw: st.DrawFn) -> str:
    body = draw(secrets(ALPHANUMERIC)) * 2
    if draw(st.booleans()):
        return draw(st.sampled_from([f"sk-{body}", f"ya29.{body}", f"AIza{body}", f"eyJ{body}.{body}.{body}"]))

    before = draw(st.text(ALPHANUMERIC + string.punctuation, max_size=4))
    start = draw(st.sampled_from(["hf_", "ghp_", "ghs_", "github_pat_", "glpat-", "xoxb-"]))
    return f"{before}{start}{body}"


@given(errors(known_tokens()))
def test_token_of_a_known_form_never_survives(text: str):
    assert MARK not in mask_output(text, {})


@st.composite
def failed_commands(draw: st.DrawFn) -> str:
    arguments = draw(st.lists(secrets(ALPHANUMERIC + string.punctuation + " \n"), min_size=1, max_size=3))
    as_list = ["upload", *arguments]
    command = draw(st.sampled_from([as_list, " ".join(as_list)]))
    outcomes = [
        subprocess.CalledProcessError(1, command),
        subprocess.CalledProcessError(-9, command),
        subprocess.TimeoutExpired(command, 5),
        subprocess.CompletedProcess(command, 1),
    ]
    describe = draw(st.sampled_from([str, repr]))
    return describe(draw(st.sampled_from(outcomes)))


@given(errors(failed_commands()))
def test_argument_of_a_command_never_survives(text: str):
    assert MARK not in mask_output(text, {})


@given(
    st.sampled_from(["HF_TOKEN", "PGPASSWORD", "SLACK_WEBHOOK_URL", "AZURE_OPENAI_KEY"]),
    secrets(ALPHANUMERIC + string.punctuation),
    st.data(),
)
def test_value_of_a_secret_variable_never_survives(name: str, value: str, data: st.DataObject):
    text = data.draw(errors(st.sampled_from([value, value[:-1], f"x{value}x"])))
    assert MARK not in mask_output(text, {name: value})
