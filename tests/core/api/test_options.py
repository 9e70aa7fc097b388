"""Options: where values come from, what is refused, and how it is said."""

from __future__ import annotations

import pickle
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_core.options import (
    HANDLER_OPTIONS,
    Derived,
    Option,
    OptionError,
    describe,
    doubts,
    join_timeout_of,
    option_table,
    read_options,
    ttl_of,
)

BACKEND = (
    Option(name="db", kind="integer", default=0, minimum=0, maximum=15, sentence="The number of the database."),
    Option(name="password", kind="text", secret=True, sentence="The password."),
    Option(name="tls", kind="flag", default=False, sentence="Whether to use TLS."),
)


def read(config: dict[str, Any] | None = None, environ: dict[str, str] | None = None):
    return read_options(HANDLER_OPTIONS, BACKEND, config=config, environ=environ)


def refusal(config: dict[str, Any] | None = None, environ: dict[str, str] | None = None) -> str:
    with pytest.raises(OptionError) as caught:
        read(config, environ)
    return str(caught.value)


def test_unset_options_have_the_expected_defaults():
    values = read()

    assert dict(values) == {
        "join_timeout": 600.0,
        "last_call_timeout": 30.0,
        "close_timeout": 30.0,
        "heartbeat_timeout": 5.0,
        "keep_alive_interval": 5.0,
        "keep_alive_max_attempt": 3,
        "regroup_timeout": 0.0,
        "scale_up_delay": 15.0,
        "bootstrap_timeout": 60.0,
        "bootstrap_ports": None,
        "leave_timeout": 300.0,
        "finish_timeout": None,
        "exit_timeout": 20.0,
        "kill_timeout": 2.0,
        "connect_timeout": 300.0,
        "store_outage_timeout": 300.0,
        "store_poll_interval": 0.5,
        "closed_ttl": 60.0,
        "history_ttl": 604800.0,
        "restart_on_node_loss": "always",
        "placement": "natural",
        "rank_hint": None,
        "domain": None,
        "segment": None,
        "hang_timeout": None,
        "stall_timeout": None,
        "record_exceptions": True,
        "drain_bad_nodes": False,
        "max_node_failures": 0,
        "max_rounds_without_progress": 0,
        "failure_window": 3600.0,
        "drain_stragglers": False,
        "fail_when_drained": False,
        "leave_notice": 0.0,
        "notice_command": None,
        "ready_file": None,
        "store_tls": "auto",
        "warm_workers": False,
        "supervise": True,
        "lock_files": True,
        "peer_connections": True,
        "run_key": None,
        "run_key_file": None,
        "allow_default_run_id": False,
        "db": 0,
        "password": None,
        "tls": False,
    }
    assert set(values.sources.values()) == {"default"}
    assert values.warnings == ()


def test_defaults_follow_the_options_that_they_derive_from():
    values = read({"join_timeout": 10, "keep_alive_interval": 2})
    assert values["leave_timeout"] == 5.0
    assert values["scale_up_delay"] == 6.0


def test_huge_keep_alive_max_attempt_is_rejected():
    assert "is not a whole number at least 1 and at most 1000" in refusal({"keep_alive_max_attempt": 10**400})


@pytest.mark.parametrize(("interval", "attempts", "ttl"), [(5, 3, 15), (5, 1, 15), (5, 4, 20), (0.2, 3, 0.6)])
def test_the_ttl_is_at_least_three_intervals(interval: float, attempts: int, ttl: float):
    values = read({"keep_alive_interval": interval, "keep_alive_max_attempt": attempts})
    assert ttl_of(values) == pytest.approx(ttl)


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        ("30", 30.0),
        (30, 30.0),
        (30.0, 30.0),
        ("0.25", 0.25),
        (".5", 0.5),
        (timedelta(milliseconds=1500), 1.5),
        ("30s", 30.0),
        ("5m", 300.0),
        ("1.5 h", 5400.0),
        ("1e3", 1000.0),
        (" 7 ", 7.0),
    ],
)
def test_durations_are_converted_to_seconds(given: Any, seconds: float):
    assert read({"close_timeout": given})["close_timeout"] == seconds


@pytest.mark.parametrize(
    "given",
    ["", "x", "1x", "inf", "nan", "1e400", "-1", "0", 0, -3, True, float("inf"), float("nan"), timedelta(0), [1]],
)
def test_an_invalid_duration_is_refused(given: Any):
    text = refusal({"close_timeout": given})
    assert text.startswith("Option 'close_timeout': ")
    assert text.endswith((" is not a duration in seconds above 0.", " above 0; write it as 90, 90s, 5m or 1h30m."))
    assert "\n" not in text


@pytest.mark.parametrize("given", ["0", 0, "0s", "off", "OFF", "false"])
def test_only_an_option_that_can_be_off_says_how_to_switch_it_off(given: Any):
    assert "to switch it off, do not set it" in refusal({"hang_timeout": given})
    assert "switch it off" not in refusal({"close_timeout": given})


def test_huge_duration_is_rejected_with_the_limit():
    assert read({"close_timeout": 1e9})["close_timeout"] == 1e9
    text = refusal({"close_timeout": 2e9})
    assert text == "Option 'close_timeout': 2000000000.0 is not a duration in seconds above 0 and at most 1e+09."


def test_numeric_strings_are_converted_to_numbers():
    values = read({"keep_alive_interval": "1122", "heartbeat_timeout": "321", "keep_alive_max_attempt": "5"})
    assert (values["keep_alive_interval"], values["heartbeat_timeout"]) == (1122.0, 321.0)
    assert values["keep_alive_max_attempt"] == 5
    assert type(values["keep_alive_max_attempt"]) is int


@pytest.mark.parametrize("given", ["0", -1, "1.5", 1.5, True, "x", "", "\u0661"])
def test_an_invalid_count_is_refused(given: Any):
    assert "'keep_alive_max_attempt'" in refusal({"keep_alive_max_attempt": given})


def test_out_of_range_error_names_the_bounds():
    assert refusal({"db": "16"}) == "Option 'db': '16' is not a whole number at least 0 and at most 15."
    assert read({"db": 15})["db"] == 15


PORTS = Option(name="ports", kind="ports", sentence="Ports.")


@pytest.mark.parametrize(
    ("given", "ports"),
    [
        ("29500", range(29500, 29501)),
        (29500, range(29500, 29501)),
        (" 29500 - 29510 ", range(29500, 29511)),
        ("1-65535", range(1, 65536)),
        (range(5, 8), range(5, 8)),
    ],
)
def test_port_ranges_are_parsed_and_formatted(given: Any, ports: range):
    assert PORTS.read(given) == ports
    assert PORTS.show(ports) == f"{ports[0]}-{ports[-1]}"


@pytest.mark.parametrize(
    "given", ["", "0", "0-5", "9-5", "65536", "1-65536", "1-2-3", "-5", "a-b", True, 1.5, range(0), range(5, 1, -1)]
)
def test_an_invalid_range_of_ports_is_refused(given: Any):
    with pytest.raises(ValueError, match="is not a port, or a range of ports such as 29500-29599"):
        PORTS.read(given)


@pytest.mark.parametrize("given", [True, 1, "1", "true", "T", "yes", "on"])
def test_flag_accepts_spellings_of_true(given: Any):
    assert read({"tls": given})["tls"] is True


@pytest.mark.parametrize("given", [False, 0, "0", "False", "n", "off"])
def test_flag_accepts_spellings_of_false(given: Any):
    assert read({"tls": given})["tls"] is False


@pytest.mark.parametrize("given", [2, "2", "", "maybe", 1.0])
def test_flag_rejects_non_boolean_values(given: Any):
    assert refusal({"tls": given}).endswith("is not true or false.")


def test_choice_ignores_case_and_rejects_unknown_values():
    assert read({"restart_on_node_loss": "Never"})["restart_on_node_loss"] == "never"
    text = refusal({"placement": "random"})
    assert text == "Option 'placement': 'random' is not one of sorted, natural, stable, hint, domain."


def test_a_misspelt_key_is_reported_with_the_nearest_name():
    text = refusal({"last_cal_timeout": "5"})
    assert "There is no option 'last_cal_timeout'. Did you mean 'last_call_timeout'?" in text
    assert "close_timeout" not in text
    with pytest.raises(OptionError, match=r"The options are: .*close_timeout"):
        read_options(HANDLER_OPTIONS, config={"zzz": 3})
    assert "'5'" not in text


def test_options_of_handler_and_backend_come_from_one_configuration():
    values = read({"db": "3", "join_timeout": 5})
    assert (values["db"], values["join_timeout"]) == (3, 5.0)
    with pytest.raises(OptionError, match="There is no option 'db'"):
        read_options(HANDLER_OPTIONS, config={"db": 3})


def test_an_option_of_torchs_other_backends_is_ignored_with_a_warning():
    values = read({"is_host": "1", "join_timeout": 5})
    assert values["join_timeout"] == 5
    assert "This backend ignores the option 'is_host'." in values.warnings


@pytest.mark.parametrize("quote", ["'", '"'])
def test_quotes_around_the_whole_configuration_are_taken_off(quote: str):
    """As torch splits ``'join_timeout=5,close_timeout=7'``, which YAML hands on with its quotes."""
    values = read({f"{quote}join_timeout": "5", "close_timeout": f"7{quote}"})
    assert (values["join_timeout"], values["close_timeout"]) == (5, 7)


def test_join_timeout_from_torchs_timeout_is_extended_past_the_last_call():
    assert join_timeout_of(read({"timeout": 5, "last_call_timeout": 8})) == 13
    assert join_timeout_of(read({"timeout": 900})) == 900
    assert join_timeout_of(read({"join_timeout": 5, "last_call_timeout": 8})) == 5


def test_one_error_lists_all_wrong_options():
    with pytest.raises(OptionError) as caught:
        read({"join_timeout": "x", "databse": 1, "leave_timeout": 0}, {"RDZV_DB": "y"})
    assert len(caught.value.problems) == 4
    for part in ("'join_timeout'", "'databse'", "'leave_timeout'", "RDZV_DB"):
        assert part in str(caught.value)
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (str(copy), copy.problems) == (str(caught.value), caught.value.problems)


@pytest.mark.parametrize(
    ("config", "environ", "value", "source"),
    [
        ({"join_timeout": 1, "timeout": 2}, {"RDZV_JOIN_TIMEOUT": "3", "RDZV_TIMEOUT": "4"}, 1, "config"),
        ({"timeout": 2}, {"RDZV_JOIN_TIMEOUT": "3", "RDZV_TIMEOUT": "4"}, 3, "RDZV_JOIN_TIMEOUT"),
        ({"timeout": 2}, {"RDZV_TIMEOUT": "4"}, 2, "config timeout"),
        ({}, {"RDZV_TIMEOUT": "4"}, 4, "RDZV_TIMEOUT"),
        ({"join_timeout": None}, {"RDZV_TIMEOUT": ""}, 600, "default"),
        ({"timeout": 900}, {}, 900, "config timeout"),
        ({"timeout": "120"}, {}, 120, "config timeout"),
    ],
)
def test_config_and_environment_apply_in_order_of_precedence(
    config: dict[str, Any], environ: dict[str, str], value: float, source: str
):
    values = read(config, environ)
    assert values["join_timeout"] == value
    assert values.sources["join_timeout"] == source


def test_overridden_alias_warns_unless_torchrun_added_it():
    assert read({"join_timeout": "5", "timeout": 900}).warnings == ()
    assert read({"join_timeout": "5", "timeout": "9"}).warnings == (
        "Option 'timeout' has no effect, because join_timeout is given too.",
    )
    assert "RDZV_JOIN_TIMEOUT" in read({"timeout": "9"}, {"RDZV_JOIN_TIMEOUT": "5"}).warnings[0]


def test_a_variable_fills_in_what_the_configuration_leaves_out():
    assert read({}, {"RDZV_LAST_CALL_TIMEOUT": "7"})["last_call_timeout"] == 7.0
    assert read({"last_call_timeout": 8}, {"RDZV_LAST_CALL_TIMEOUT": "7"})["last_call_timeout"] == 8.0
    text = refusal({}, {"RDZV_LAST_CALL_TIMEOUT": "soon"})
    assert text == (
        "Option 'last_call_timeout': 'soon' is not a duration in seconds above 0; write it as 90, 90s, 5m or 1h30m "
        "(from the environment variable RDZV_LAST_CALL_TIMEOUT)."
    )


def test_a_misspelt_variable_is_reported():
    values = read({}, {"RDZV_LAST_CAL_TIMEOUT": "7", "RDZV_ENDPOINT": "h", "PATH": "x"})
    assert values["last_call_timeout"] == 30.0
    assert values.warnings == (
        "The environment variable RDZV_LAST_CAL_TIMEOUT is not read; did you mean RDZV_LAST_CALL_TIMEOUT?",
    )


@pytest.mark.parametrize("name", ["RDZV_Last_Call_Timeout", "rdzv_last_call_timeout", "Rdzv_Last_Cal_Timeout"])
def test_a_variable_in_another_letter_case_is_reported(name: str):
    values = read({}, {name: "7"})
    assert values["last_call_timeout"] == 30.0
    assert values.warnings == (f"The environment variable {name} is not read; did you mean RDZV_LAST_CALL_TIMEOUT?",)


@pytest.mark.parametrize(
    ("config", "environ"),
    [
        ({}, {f"rdzv_{name}": "1" for name in ("id", "endpoint", "backend", "host", "port", "conf")}),
        ({"last_call_timeout": "7"}, {"rdzv_last_call_timeout": "7"}),
        ({}, {"rdzv_last_call_timeout": "7", "RDZV_LAST_CALL_TIMEOUT": "7"}),
    ],
)
def test_own_variables_of_a_shell_script_are_not_reported(config: dict[str, str], environ: dict[str, str]):
    assert read(config, environ).warnings == ()


def test_rank_hint_falls_back_to_pet_node_rank():
    assert read({}, {"PET_NODE_RANK": "4"})["rank_hint"] == 4
    assert read({}, {"PET_NODE_RANK": "4", "RDZV_RANK_HINT": "5"})["rank_hint"] == 5
    values = read({}, {"PET_NODE_RANK": "a"})
    assert values["rank_hint"] is None
    assert "PET_NODE_RANK is ignored" in values.warnings[0]


@pytest.mark.parametrize(
    ("text", "value"),
    [("a%2Cb", "a,b"), ("100%25", "100%"), ("a=b", "a=b"), ("%C3%A9", "\u00e9"), ("a+b", "a+b")],
)
def test_text_of_the_configuration_is_percent_decoded(text: str, value: str):
    assert read({"password": text})["password"] == value


def test_environment_values_are_not_percent_decoded():
    assert read({}, {"RDZV_PASSWORD": "a%2Cb%"})["password"] == "a%2Cb%"


@pytest.mark.parametrize("text", ["50%", "%zz", "%ff"])
def test_a_broken_escape_is_refused_without_showing_it(text: str):
    told = refusal({"password": f"hunter2{text}"})
    assert told.startswith("Option 'password': ")
    assert "hunter2" not in told


def test_a_secret_is_never_shown():
    values = read({"password": "hunter2"})
    assert "hunter2" not in describe(values) + repr(values)
    assert "password=*** (config)" in describe(values)
    assert "hunter2" not in refusal({"pasword": "hunter2"})
    assert refusal({"password": 5}) == "Option 'password': the value given is not a non-empty string."
    assert "hunter2" not in refusal({"db": "redis://u:hunter2@h"})


def test_describe_lists_the_given_options_with_their_sources():
    text = describe(read({"timeout": 800, "db": "3", "scale_up_delay": 0.1}, {"RDZV_TLS": "1"}))
    assert text == (
        "join_timeout=800 s (config timeout), scale_up_delay=0.1 s (config), db=3 (config), tls=true (RDZV_TLS)"
    )
    assert describe(read()) == describe(read({"timeout": 900})) == "default options", "torchrun passes that itself"


def test_values_cannot_be_changed():
    values = read()
    with pytest.raises(TypeError):
        values["db"] = 1
    with pytest.raises(KeyError):
        values["nope"]


def test_last_call_timeout_not_below_join_timeout_gives_a_warning():
    assert doubts(read()) == ()
    assert "last_call_timeout (30 s) is not below" in doubts(read({"join_timeout": 30}))[0]


@pytest.mark.parametrize("name", ["backend", "endpoint", "run_id", "min_nodes", "max_nodes", "local_addr"])
def test_option_names_reserved_by_torch_are_rejected(name: str):
    with pytest.raises(ValueError, match="torch reserves that name"):
        Option(name=name, kind="text", sentence="x")
    with pytest.raises(ValueError, match="torch reserves that name"):
        Option(name="x", aliases=(name,), kind="text", sentence="x")


@pytest.mark.parametrize("name", ["", "Big", "a-b", "1a", "a b"])
def test_option_names_with_invalid_characters_are_rejected(name: str):
    with pytest.raises(ValueError, match="lowercase letters"):
        Option(name=name, kind="text", sentence="x")


def test_only_numbers_have_bounds():
    with pytest.raises(ValueError, match="Option 'x': only durations and integers have bounds"):
        Option(name="x", kind="ports", minimum=1024, sentence="x")


def test_option_requires_choices_exactly_if_its_kind_is_choice():
    with pytest.raises(ValueError, match="come together"):
        Option(name="x", kind="text", choices=("a",), sentence="x")
    with pytest.raises(ValueError, match="come together"):
        Option(name="x", kind="choice", sentence="x")


def test_duplicate_option_name_is_rejected():
    twice = (Option(name="timeout", kind="duration", sentence="x"),)
    with pytest.raises(ValueError, match="'timeout' is declared twice"):
        read_options(HANDLER_OPTIONS, twice)


def test_every_default_is_a_valid_value_of_its_option():
    for option in HANDLER_OPTIONS:
        if option.default is not None and not isinstance(option.default, Derived):
            assert option.read(option.default) == option.default
            assert option.read(str(option.default)) == option.default


def test_option_table_shows_variables_defaults_and_aliases():
    table = option_table((*HANDLER_OPTIONS, *BACKEND))
    assert len(table.splitlines()) == 2 + len(HANDLER_OPTIONS) + len(BACKEND)
    row = next(line for line in table.splitlines() if line.startswith("| `join_timeout`"))
    assert "`RDZV_JOIN_TIMEOUT`" in row
    assert "| 900 s under torchrun, else 600 s |" in row
    assert "It is also called `timeout`." in row
    assert "| half of `join_timeout` |" in table
    assert "If it is not set: `PET_NODE_RANK`, `SLURM_NODEID`." in table
    assert "Secret: never shown." in table


ANYTHING = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=12), st.timedeltas(), st.binary(max_size=4)
)


@pytest.mark.fuzz
@given(st.sampled_from([option.name for option in (*HANDLER_OPTIONS, *BACKEND)]), ANYTHING)
def test_any_value_is_accepted_or_the_error_names_the_option(name: str, value: Any):
    try:
        values = read({name: value})
    except OptionError as error:
        told = str(error)
    else:
        option = next(o for o in values.options if o.name == name)
        told = f"Option '{name}': {values[name]}"
        if values[name] is not None:
            assert option.read(values[name]) == values[name]
    assert told.startswith(f"Option '{name}': ")


@given(st.floats(min_value=1e-3, max_value=1e8))
def test_durations_round_trip_through_strings(seconds: float):
    assert read({"close_timeout": repr(seconds)})["close_timeout"] == seconds


def test_an_unknown_option_in_a_query_is_named():
    with pytest.raises(OptionError, match="There is no option 'typo'"):
        read_options(HANDLER_OPTIONS).with_query({"typo": "1"}, "store://host")
