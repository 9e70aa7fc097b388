"""Options and run ids, as shells, manifests and editors hand them on."""

from __future__ import annotations

import pytest

from rdzv_core.api import RendezvousParameters
from rdzv_core.options import Option, OptionError, read_options

OPTIONS = (
    Option(name="wait", kind="duration", above=0, choices=("auto",), unit="s", sentence="."),
    Option(name="name", kind="text", sentence="."),
    Option(name="count", kind="integer", sentence="."),
    Option(name="timeout", kind="duration", sentence="."),
    Option(name="token", kind="text", secret=True, sentence="."),
)


@pytest.mark.parametrize(
    ("text", "value"),
    [("5 min", 300), ("1h30m", 5400), ("1 Hour 2 s", 3602), ("500ms", 0.5), ("1.5d", 129600), ("'Auto'\n", "auto")],
)
def test_durations_are_parsed_from_environment_strings(text: str, value: object):
    assert read_options(OPTIONS, environ={"RDZV_WAIT": text})["wait"] == value


@pytest.mark.parametrize("text", ["1h30", "1,5h", "01:30", "5 mints", "m", "1 2s", "1.2.3s"])
def test_a_duration_that_may_mean_two_things_is_refused(text: str):
    with pytest.raises(OptionError, match="above 0, or auto; write it as 90, 90s, 5m or 1h30m"):
        read_options(OPTIONS, config={"wait": text})


@pytest.mark.parametrize(
    "conf",
    [
        '"wait=3,name=a"',
        "'wait=3','name=a'",
        "wait='3',name=\"a\"",
        "\ufeff\u201cwait=3, name=a\u201d",
        "\"'wait=3,name=a'\"",
    ],
)
def test_quotes_are_stripped_from_a_configuration_that_torchrun_split(conf: str):
    values = read_options(OPTIONS, config={**dict(pair.split("=") for pair in conf.split(",")), "timeout": 900})
    assert (values["wait"], values["name"]) == (3, "a")


def test_environment_values_are_stripped_of_bom_quotes_and_line_endings():
    environ = {"\ufeffRDZV_COUNT": '"3"\r', "RDZV_NAME": '""', "RDZV_TOKEN": "\ufeffs3cret \n"}
    values = read_options(OPTIONS, environ=environ)
    assert (values["count"], values["name"], values["token"]) == (3, None, "s3cret")


@pytest.mark.parametrize("given", [{"config": {"token": "'s3cret'"}}, {"environ": {"RDZV_TOKEN": '"s3cret"'}}])
def test_a_secret_in_quotes_is_refused(given: dict):
    with pytest.raises(OptionError, match="'token': the value is in quotes") as caught:
        read_options(OPTIONS, **given)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(("text", "secret"), [("%22a%22", '"a"'), ("a%20", "a ")])
def test_percent_escaped_characters_of_a_secret_are_not_stripped(text: str, secret: str):
    assert read_options(OPTIONS, config={"token": text})["token"] == secret


def test_parameters_are_stripped_of_whitespace_quotes_and_bom(caplog: pytest.LogCaptureFixture):
    given = RendezvousParameters("file ", '"h:1"', "\ufeffjob 7 \r", 1, 1)
    assert (given.backend, given.endpoint, given.run_id) == ("file", "h:1", "job 7")
    assert not caplog.text


@pytest.mark.parametrize("variable", ["$JOB_ID", "${JOB_ID}", "$(JOB_ID)", "{{ job.id }}", "%JOB_ID%"])
def test_unexpanded_variable_in_a_run_id_logs_a_warning(variable: str, caplog: pytest.LogCaptureFixture):
    RendezvousParameters("file", "", f"train-{variable}", 1, 1)
    assert f"the variable '{variable}', which was not expanded" in caplog.text
