"""Declares options, and reads their values from a configuration and the environment."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, TypeAlias

from rdzv_core.text import clean, clean_secret, decode_percent, mask_secrets, read_duration, read_flag, show, unexpanded

Kind: TypeAlias = Literal["duration", "integer", "flag", "choice", "text", "ports"]
"""The type of a value: seconds as a float, an int, a bool, one of a few words, a str, or a range of ports."""

RESERVED = frozenset({"backend", "endpoint", "run_id", "min_nodes", "max_nodes", "local_addr"})
"""Arguments of ``RendezvousParameters``; as options in ``--rdzv-conf`` they cause a TypeError."""

LONGEST = 1e9
"""Seconds, about 31 years: every clock and store can express this duration."""

_EXPECTED: dict[Kind, str] = {
    "duration": "a duration in seconds",
    "integer": "a whole number",
    "flag": "true or false",
    "choice": "one of",
    "text": "a text that is not empty",
    "ports": "a port, or a range of ports such as 29500-29599",
}
_PORTS = re.compile(r"([0-9]{1,5})(?:\s*-\s*([0-9]{1,5}))?")
_INTEGER = re.compile(r"[+-]?[0-9]{1,18}")


class OptionError(ValueError):
    """One or more options are wrong.

    Attributes:
        problems: One sentence per fault, with the option, its value and what was expected.
    """

    __module__ = "rdzv_core.options"  # where users import it from; Python prints it

    def __init__(self, problems: Sequence[str]) -> None:
        self.problems = tuple(problems)
        if len(self.problems) == 1:
            text = self.problems[0]
        else:
            text = "\n".join([f"{len(self.problems)} options are wrong:", *self.problems])
        super().__init__(text)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.problems,)


@dataclass(frozen=True, slots=True)
class Derived:
    """A default that depends on other options."""

    words: str
    """For the documentation: 'half of join_timeout'."""
    of: Callable[[Mapping[str, Any]], Any]
    """Computes it from the values of the options declared earlier."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """The declaration of an option.

    Raises:
        ValueError: The declaration is contradictory, or uses a name that torch reserves.
    """

    name: str
    kind: Kind
    default: Any = None
    """A value, None for 'not set', or :class:`Derived`."""
    unit: str = ""
    sentence: str
    """What it does, for users."""
    minimum: float | None = None
    """The smallest value allowed."""
    above: float | None = None
    """The value must be greater than this."""
    maximum: float | None = None
    """The largest value allowed."""
    choices: tuple[str, ...] = ()
    """The words of a choice; or words that a duration takes besides numbers, such as ``auto``."""
    aliases: tuple[str, ...] = ()
    """Other names; its own name wins over them."""
    also_from: tuple[str, ...] = ()
    """Variables of other programs, read if nothing else is set; a bad value there is ignored."""
    secret: bool = False
    """Whether to hide the value everywhere."""

    def __post_init__(self) -> None:
        for name in (self.name, *self.aliases):
            if not re.fullmatch(r"[a-z][a-z0-9_]*", name):
                raise ValueError(f"An option cannot be named '{name}'; use small letters, digits and '_'.")
            if name in RESERVED:
                raise ValueError(f"An option cannot be named '{name}': torch takes that name for itself.")
        if bool(self.choices) != (self.kind == "choice") and self.kind != "duration":
            raise ValueError(f"Option '{self.name}': choices and kind 'choice' come together.")
        if {self.minimum, self.above, self.maximum} != {None} and self.kind not in ("duration", "integer"):
            raise ValueError(f"Option '{self.name}': only durations and integers have bounds.")

    @property
    def environment_name(self) -> str:
        """The environment variable of this option."""
        return environment_name(self.name)

    @property
    def expected(self) -> str:
        """Describes the values that are allowed."""
        limits = (("above", self.above), ("at least", self.minimum), ("at most", self.maximum))
        bounds = " and ".join(f"{word} {limit:g}" for word, limit in limits if limit is not None)
        if self.kind == "choice":
            return f"{_EXPECTED[self.kind]} {', '.join(self.choices)}"
        return ", or ".join([f"{_EXPECTED[self.kind]} {bounds}".strip(), *self.choices])

    def read(self, value: Any) -> Any:
        """Convert a given value to this option's kind.

        Raises:
            ValueError: The value is not allowed. The text names the option, what is allowed, and the value unless it
                is secret.
        """
        cleaned = value
        if isinstance(value, str):
            cleaned = clean_secret(value, f"Option '{self.name}'") if self.secret else clean(value)
            if cleaned.lower() in self.choices:
                return cleaned.lower()
        try:
            result = None if self.kind == "choice" else _READERS[self.kind](cleaned)
        except (ValueError, TypeError, OverflowError):
            result = None
        if result is None or not self._allows(result):
            raise ValueError(self._refusal(value, result))
        return result

    def _refusal(self, value: Any, result: Any) -> str:
        seen = "the value given" if self.secret else mask_secrets(repr(value))
        more = ""
        if not self.secret and unexpanded(str(value)):
            more = ": a variable was not expanded"
        elif self.kind == "duration" and result is None:
            more = "; write it as 90, 90s, 5m or 1h30m"
        elif self.kind == "duration" and result > LONGEST and self.maximum is None:
            more = f" and at most {LONGEST:g}"
        return f"Option '{self.name}': {seen} is not {self.expected}{more}."

    def _allows(self, value: Any) -> bool:
        return (
            (self.minimum is None or value >= self.minimum)
            and (self.above is None or value > self.above)
            and (self.maximum is None or value <= self.maximum)
            and (self.kind != "duration" or abs(value) <= LONGEST)
        )

    def show(self, value: Any) -> str:
        """Return the value as text for people."""
        if value is None:
            return "not set"
        if self.secret:
            return "***"
        if self.kind == "flag":
            return "true" if value else "false"
        if self.kind == "ports":
            return f"{value[0]}-{value[-1]}"
        text = f"{value:.15g}" if isinstance(value, float) else mask_secrets(str(value))
        return f"{text} {self.unit}" if self.unit and value not in self.choices else text


def _read_duration(value: Any) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        value = read_duration(value)
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not math.isfinite(value):
        raise ValueError
    return float(value)


def _read_integer(value: Any) -> int:
    if isinstance(value, str) and _INTEGER.fullmatch(value):
        return int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    raise TypeError


def _read_flag(value: Any) -> bool:
    return read_flag(str(value) if isinstance(value, (str, int)) else "")


def _read_text(value: Any) -> str:
    if not isinstance(value, str) or not value:
        raise TypeError
    return value


def _read_ports(value: Any) -> range:
    if isinstance(value, range):
        if value.step != 1 or not value:
            raise ValueError
        first, last = value[0], value[-1]
    else:
        found = _PORTS.fullmatch(str(value))
        if found is None or isinstance(value, bool):
            raise ValueError
        first, last = int(found[1]), int(found[2] or found[1])
    if not 1 <= first <= last <= 65535:
        raise ValueError
    return range(first, last + 1)


_READERS: dict[Kind, Callable[[Any], Any]] = {
    "duration": _read_duration,
    "integer": _read_integer,
    "flag": _read_flag,
    "text": _read_text,
    "ports": _read_ports,
}


def environment_name(name: str) -> str:
    """Return the environment variable of the option ``name``."""
    return f"RDZV_{name.upper()}"


class OptionValues(Mapping[str, Any]):
    """The checked values of all declared options. Read-only.

    Attributes:
        options: The declarations, in order.
        sources: Where each value came from: ``config``, the name of a variable, or ``default``.
        warnings: Likely mistakes that are not errors; one sentence each.
    """

    def __init__(
        self,
        options: Sequence[Option],
        values: Mapping[str, Any],
        sources: Mapping[str, str],
        warnings: Sequence[str] = (),
    ) -> None:
        self.options = tuple(options)
        self.sources = dict(sources)
        self.warnings = tuple(warnings)
        self._values = dict(values)

    def __getitem__(self, name: str) -> Any:
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"OptionValues({describe(self)})"

    def only(self, options: Sequence[Option]) -> OptionValues:
        """Return the values of these options alone."""
        names = {option.name for option in options}
        values = {name: value for name, value in self._values.items() if name in names}
        return OptionValues(options, values, {name: self.sources[name] for name in names})

    def with_query(self, query: Mapping[str, str], where: object) -> OptionValues:
        """Add the options in the query of the endpoint ``where``; they win over the environment alone.

        Raises:
            OptionError: The query has unknown options or wrong values; lists all faults.
        """
        names, problems = _names(self.options), []
        values, sources = dict(self._values), dict(self.sources)
        for key, text in query.items():
            try:
                option = names[key]
                value = _read_decoded(option, text)
            except KeyError:
                problems.append(_unknown(key if text else "***", names))  # a word alone may be a password
            except ValueError as error:
                problems.append(str(error))
            else:
                if not sources[option.name].startswith("config"):
                    values[option.name], sources[option.name] = value, "endpoint"
        if problems:
            server = str(where).partition("?")[0]  # a misspelt option may have a secret
            raise OptionError([f"{problem} It is in the query of the endpoint '{server}'." for problem in problems])
        return OptionValues(self.options, values, sources)


def read_options(
    *groups: Sequence[Option],
    config: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
) -> OptionValues:
    """Read the options of all ``groups`` from one configuration and the environment.

    Args:
        groups: The declared options: the handler's, the backend's.
        config: What the user gave, as in ``RendezvousParameters.config``; None counts as not set.
        environ: The environment, usually ``os.environ``.

    Raises:
        OptionError: Options are unknown or have wrong values; lists all faults.
        ValueError: Two groups declare the same name.
    """
    options = [option for group in groups for option in group]
    names = _names(options)
    given = _unquoted(config or {})
    environment = {clean(name): value for name, value in (environ or {}).items() if clean(value)}
    unknown = [key for key in given if key not in names]
    problems = [_unknown(key, names) for key in unknown if key not in OF_TORCHS_BACKENDS]
    warnings = _misspelt(environment, names)
    ignored = [key for key in unknown if key in OF_TORCHS_BACKENDS and given[key] is not False]
    warnings += [f"This backend ignores the option '{key}'." for key in ignored]
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for option in options:
        try:
            values[option.name], sources[option.name] = _find(option, given, environment, values, warnings)
        except ValueError as error:
            problems.append(str(error))
            values[option.name] = _default(option, values)  # defaults that depend on it need a value
        _note_overruled(option, given, sources, warnings)
    if problems:
        raise OptionError(problems)
    return OptionValues(options, values, sources, warnings)


OF_TORCHS_BACKENDS = frozenset(
    {"ca_cert", "cacert", "cert", "etcd_prefix", "is_host", "key", "protocol", "rank", "read_timeout", "ssl_cert"}
    | {"ssl_cert_key", "store_type", "cas_backoff_max_seconds"}
)
"""Options of torch's backends. Scripts that choose the backend by a variable give them to every backend."""


def _unquoted(config: Mapping[str, Any]) -> dict[str, Any]:
    """Take off quotes that were meant for a shell: YAML hands ``'a=1,b=2'`` on with them, and torch splits that."""
    given: dict[str, Any] = {}
    opened = ""
    for key, value in config.items():
        name = clean(key).lstrip("\"'\u201c\u2018")
        opened += clean(key).removesuffix(name)
        if opened and isinstance(value, str) and not clean(opened + value.rstrip()[-len(opened) :]):
            value, opened = value.rstrip()[: -len(opened)], ""
        if value is not None:
            given[name.strip()] = value
    return dict(config) if opened else given


def _names(options: Sequence[Option]) -> dict[str, Option]:
    names: dict[str, Option] = {}
    for option in options:
        for name in (option.name, *option.aliases):
            if names.setdefault(name, option) is not option:
                raise ValueError(f"The option '{name}' is declared twice.")
    return names


def _unknown(key: str, names: Mapping[str, Option]) -> str:
    near = difflib.get_close_matches(key.lower(), names, n=1)
    guess = f" Did you mean '{near[0]}'?" if near else ""
    return f"There is no option {show(key)}.{guess} The options are: {', '.join(sorted(names))}."


def _misspelt(environ: Mapping[str, str], names: Mapping[str, Option]) -> list[str]:
    variables = {environment_name(name) for name in names}
    warnings = []
    for name in environ:
        near = difflib.get_close_matches(name, variables, n=1, cutoff=0.9) if name.startswith("RDZV_") else []
        if near and name not in variables:
            warnings.append(f"The environment variable {name} is not read; did you mean {near[0]}?")
    return warnings


def _find(
    option: Option,
    config: Mapping[str, Any],
    environ: Mapping[str, str],
    earlier: Mapping[str, Any],
    warnings: list[str],
) -> tuple[Any, str]:
    for name in (option.name, *option.aliases):
        variable = environment_name(name)
        if name in config:
            source = "config" if name == option.name else f"config {name}"
            return _read_configured(option, config[name]), source
        if environ.get(variable):
            try:
                return option.read(environ[variable]), variable
            except ValueError as error:
                raise ValueError(f"{str(error)[:-1]} (from the environment variable {variable}).") from None
    for variable in option.also_from:
        if environ.get(variable):
            try:
                return option.read(environ[variable]), variable
            except ValueError as error:
                warnings.append(f"The environment variable {variable} is ignored. {error}")
    return _default(option, earlier), "default"


def _default(option: Option, earlier: Mapping[str, Any]) -> Any:
    return option.default.of(earlier) if isinstance(option.default, Derived) else option.default


def _read_configured(option: Option, value: Any) -> Any:
    if not isinstance(value, str):
        return option.read(value)
    text = clean_secret(value, f"Option '{option.name}'") if option.secret else value
    try:
        decoded = decode_percent(text)
    except ValueError as error:
        raise ValueError(f"Option '{option.name}': it {error}") from None
    return _read_decoded(option, decoded)


def _read_decoded(option: Option, text: str) -> Any:
    """Quotes and line ends that were written as percent escapes belong to a secret."""
    return text if text and option.secret and option.kind == "text" else option.read(text)


def _note_overruled(option: Option, config: Mapping[str, Any], sources: Mapping[str, str], warnings: list[str]) -> None:
    source = sources.get(option.name, "default")
    for alias in option.aliases:
        # torchrun adds timeout=900 as an int; what a user typed is a str
        if isinstance(config.get(alias), str) and source in ("config", option.environment_name):
            winner = option.name if source == "config" else source
            warnings.append(f"Option '{alias}' has no effect, because {winner} is given too.")


def describe(values: OptionValues) -> str:
    """Return the options that were given in one line, each with its source. Hides secrets."""
    given = [
        f"{option.name}={option.show(values[option.name])} ({values.sources[option.name]})"
        for option in values.options
        if values.sources[option.name] != "default"
    ]
    return ", ".join(given) or "default options"


def option_table(options: Sequence[Option]) -> str:
    """Return the options as a Markdown table, for the documentation."""
    lines = ["| option | default | expected | meaning |", "|---|---|---|---|"]
    for option in options:
        default = option.default.words if isinstance(option.default, Derived) else option.show(option.default)
        notes = [option.sentence]
        if option.aliases:
            notes.append("Also: " + ", ".join(f"`{alias}`" for alias in option.aliases) + ".")
        if option.also_from:
            notes.append("If it is not set: " + ", ".join(f"`{name}`" for name in option.also_from) + ".")
        if option.secret:
            notes.append("Secret: never shown.")
        cells = [f"`{option.name}`<br>`{option.environment_name}`", default, option.expected, " ".join(notes)]
        lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(lines) + "\n"
