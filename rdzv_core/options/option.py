"""The declaration of an option: which values it takes, and how they are shown."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal

from rdzv_core.text import clean, clean_secret, mask_secrets, read_duration, read_flag, unexpanded

Kind = Literal["duration", "integer", "flag", "choice", "text", "ports"]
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
    "text": "a non-empty string",
    "ports": "a port, or a range of ports such as 29500-29599",
}
_PORTS = re.compile(r"([0-9]{1,5})(?:\s*-\s*([0-9]{1,5}))?")  # `29500`, or `29500-29599`
_LARGEST_PORT = 65535
_DAY = 86_400
_INTEGER = re.compile(r"[+-]?[0-9]{1,18}")

_OFF = ("off", "false", "no", "none", "never")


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
    """Its name in ``--rdzv-conf``. Its variable is ``RDZV_`` and this name in capitals."""
    kind: Kind
    """The type of its value."""
    default: Any = None
    """A value, None for 'not set', or :class:`Derived`."""
    unit: str = ""
    """What is shown after a value, such as ``s``."""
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
    needs_launcher: bool = False
    """The option works only under a launcher. A program that sets it, and uses the handler alone, gets a warning."""

    def __post_init__(self) -> None:
        for name in (self.name, *self.aliases):
            if not re.fullmatch(r"[a-z][a-z0-9_]*", name):
                raise ValueError(f"An option cannot be named '{name}'; use lowercase letters, digits and '_'.")
            if name in RESERVED:
                raise ValueError(f"An option cannot be named '{name}': torch reserves that name.")

        lacks_choices = self.kind == "choice" and not self.choices
        has_needless_choices = self.choices and self.kind not in ("choice", "duration")  # a duration may take `auto`
        if lacks_choices or has_needless_choices:
            raise ValueError(f"Option '{self.name}': choices and kind 'choice' come together.")

        has_bounds = any(bound is not None for bound in (self.minimum, self.above, self.maximum))
        if has_bounds and self.kind not in ("duration", "integer"):
            raise ValueError(f"Option '{self.name}': only durations and integers have bounds.")

    @property
    def environment_name(self) -> str:
        """The environment variable of this option."""
        return environment_name(self.name)

    @property
    def expected(self) -> str:
        """Describes the values that are allowed."""
        if self.kind == "choice":
            return f"{_EXPECTED[self.kind]} {', '.join(self.choices)}"

        limits = (("above", self.above), ("at least", self.minimum), ("at most", self.maximum))
        bounds = " and ".join(f"{word} {limit:g}" for word, limit in limits if limit is not None)
        description = f"{_EXPECTED[self.kind]} {bounds}".strip()
        return ", or ".join([description, *self.choices])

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

        result = self._convert(cleaned)
        if result is None or not self._allows(result):
            raise ValueError(self._refusal(value, result))
        return result

    def _convert(self, value: Any) -> Any:
        """Convert a value that is none of the words in ``choices``. Return None if that is not possible."""
        if self.kind == "choice":  # it takes nothing but those words
            return None
        try:
            return _READERS[self.kind](value)
        except ValueError, TypeError, OverflowError:
            return None

    def _refusal(self, value: Any, result: Any) -> str:
        shown = "the value given" if self.secret else mask_secrets(repr(value))
        advice = self._advice(value, result)
        return f"Option '{self.name}': {shown} is not {self.expected}{advice}."

    def _advice(self, value: Any, result: Any) -> str:
        """Return advice to append to the error for ``value``. ``result`` is its conversion; None if that failed."""
        if not self.secret and unexpanded(str(value)):  # such as $TIMEOUT; a secret may contain a '$' of its own
            return ": a variable was not expanded"

        if self.default is None:  # the option is off unless it is set
            word = clean(str(value)).lower()
            is_meant_as_off = result == 0 or word in _OFF
            if is_meant_as_off:
                return "; to switch it off, do not set it"

        if self.kind == "duration":
            if result is None:
                return "; write it as 90, 90s, 5m or 1h30m"
            if result > LONGEST and self.maximum is None:  # the error names `maximum`, but not this general limit
                return f" and at most {LONGEST:g}"
        return ""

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

        # 15 digits show a float without rounding noise, and a whole number without ".0".
        text = f"{value:.15g}" if isinstance(value, float) else mask_secrets(str(value))
        if self.unit and value not in self.choices:  # a word such as `auto` has no unit
            return f"{text} {self.unit}"
        return text


def _read_duration(value: Any) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str):
        value = read_duration(value)

    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not is_number or not math.isfinite(value):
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
    """Take a ``range`` without gaps, one port, or ``FIRST-LAST``. :meth:`Option.read` words the error."""
    if isinstance(value, range):
        if value.step != 1 or not value:
            raise ValueError
        first, last = value[0], value[-1]
    else:
        found = _PORTS.fullmatch(str(value))
        if found is None or isinstance(value, bool):
            raise ValueError
        first = int(found[1])
        last = int(found[2]) if found[2] else first

    if not 1 <= first <= last <= _LARGEST_PORT:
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


def option_table(options: Sequence[Option]) -> str:
    """Return the options as a Markdown table, for the documentation."""
    lines = ["| option | default | expected | meaning |", "|---|---|---|---|"]
    for option in options:
        default = _describe_default(option)
        expected = _describe_values(option)
        cells = [f"`{option.name}`<br>`{option.environment_name}`", default, expected, _describe_meaning(option)]
        lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(lines) + "\n"


def _describe_values(option: Option) -> str:
    """Say what the option accepts, more briefly than an error does."""
    if option.kind == "text":  # the sentence says which text: a path, a size
        return ""
    if option.kind not in ("duration", "integer"):
        return option.expected

    if option.minimum is not None and option.maximum is not None:
        bounds = f" from {option.show(option.minimum)} to {option.show(option.maximum)}"
    else:
        is_any_duration = option.kind == "duration" and option.above == 0  # the usual case needs no remark
        above = None if is_any_duration else option.above
        limits = (("above", above), ("at least", option.minimum), ("at most", option.maximum))
        bounds = "".join(f", {words} {option.show(limit)}" for words, limit in limits if limit is not None)
    return " or ".join([option.kind + bounds, *(f"`{choice}`" for choice in option.choices)])


def _describe_default(option: Option) -> str:
    if isinstance(option.default, Derived):
        return option.default.words

    is_seconds = option.kind == "duration" and isinstance(option.default, int | float)
    if is_seconds and option.default >= 2 * _DAY:
        return f"{option.default / _DAY:g} days"

    default = option.show(option.default)
    if "timeout" in option.aliases:  # torchrun adds timeout=900 to each configuration
        return f"900 s under torchrun, else {default}"
    return default


def _describe_meaning(option: Option) -> str:
    notes = [option.sentence]
    if option.aliases:
        notes.append("It is also called " + " or ".join(f"`{alias}`" for alias in option.aliases) + ".")
    if option.also_from:
        notes.append("If it is not set: " + ", ".join(f"`{name}`" for name in option.also_from) + ".")
    if option.secret:
        notes.append("Secret: never shown.")
    if option.needs_launcher:
        notes.append("Only under torchrun.")
    return " ".join(notes)
