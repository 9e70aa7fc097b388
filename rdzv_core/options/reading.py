"""Reads the values of options from a configuration and the environment."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rdzv_core.options.option import Derived, Option, environment_name
from rdzv_core.options.plugins import PLUGIN_OF, add_to, describe_missing_plugins, hide, is_needed, is_of_core
from rdzv_core.text import clean, clean_secret, decode_percent, show

OF_TORCHS_BACKENDS = frozenset(
    {"ca_cert", "cacert", "cert", "etcd_prefix", "is_host", "key", "protocol", "rank", "read_timeout", "ssl_cert"}
    | {"ssl_cert_key", "store_type", "cas_backoff_max_seconds", "heartbeat", "use_libuv"}
)
"""Options of torch's backends. Scripts that choose the backend by a variable give them to every backend."""


class OptionError(ValueError):
    """One or more options are misspelled or have an invalid value. The message lists them all, and hides secrets.

    Other invalid arguments, such as an endpoint without a host, raise a plain ``ValueError``, as in torch. Under
    torchrun, they raise an ``OptionError`` too.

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
        self._hidden: OptionValues | None = None
        """The core's options whose names an extension has; see :func:`for_handler`."""
        self._hiding: OptionValues | None = None
        """The reverse, in the values of a handler; see :func:`for_plugins`."""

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
        is_hidden = any(option.name in (self._hidden or ()) and is_of_core(option) for option in options)
        whole = for_handler(self) if is_hidden else self
        values = {name: value for name, value in whole.items() if name in names}
        return self._with(options, values, {name: whole.sources[name] for name in names})

    def _with(self, options: Sequence[Option], values: Mapping[str, Any], sources: Mapping[str, str]) -> OptionValues:
        other = OptionValues(options, values, sources)
        other._hidden, other._hiding = self._hidden, self._hiding
        return other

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
        return self._with(self.options, values, sources)


def read_options(
    *groups: Sequence[Option],
    config: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
) -> OptionValues:
    """Read the options of all ``groups`` from one configuration and the environment.

    An option of a backend or plugin hides a newer one of the handler that has its name. It gets the key in ``config``
    and the ``RDZV_`` variable, and the handler uses its default.

    Args:
        groups: The declared options: the handler's, the backend's. Those of hook plugins come with the handler's.
        config: What the user gave, as in ``RendezvousParameters.config``; None counts as not set.
        environ: The environment, usually ``os.environ``.

    Raises:
        OptionError: Options are unknown or have wrong values; lists all faults.
        ValueError: Two groups declare the same name, and neither may hide the other.
    """
    declared, hidden = hide(add_to([option for group in groups for option in group]))
    options = [option for option in declared if option not in hidden]
    names = _names(options)
    given = _unquoted(config or {})
    environment = {clean(name): value for name, value in (environ or {}).items() if clean(value)}
    unknown = [key for key in given if key not in names]
    problems = [_unknown(key, names) for key in unknown if key not in OF_TORCHS_BACKENDS]
    warnings = _misspelt(environment, names)
    if "join_timeout" in names:  # the options of hook plugins come with the handler's
        undeclared = (environment_name(name) for name in PLUGIN_OF if name not in names)
        warnings += describe_missing_plugins(name for name in undeclared if name in environment)
    ignored = [key for key in unknown if key in OF_TORCHS_BACKENDS and given[key] is not False]
    warnings += [f"This backend ignores the option '{key}'." for key in ignored]
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    hidden_values: dict[str, Any] = {}
    hidden_sources: dict[str, str] = {}
    for option in declared:
        earlier = {**values, **hidden_values} if is_of_core(option) else {**hidden_values, **values}
        if option in hidden:
            foreign = {name: environment[name] for name in option.also_from if name in environment}
            hidden_values[option.name], hidden_sources[option.name] = _find(option, {}, foreign, earlier, warnings)
            continue
        try:
            values[option.name], sources[option.name] = _find(option, given, environment, earlier, warnings)
        except ValueError as error:
            if is_needed(option):
                problems.append(str(error))
            else:
                warnings.append(f"{error} A node would fail; this process uses the default.")
            values[option.name], sources[option.name] = _default(option, earlier), "default"  # others may depend on it
        _note_overruled(option, given, sources, warnings)
    if problems:
        raise OptionError(problems)
    found = OptionValues(options, values, sources, warnings)
    found._hidden = OptionValues(hidden, hidden_values, hidden_sources)
    return found


def for_handler(values: OptionValues) -> OptionValues:
    """Return the values that the core uses: its own options take the place of those that hide them."""
    if not (hidden := values._hidden):
        return values
    found = _overlay(values, hidden)
    hiding = [option for option in values.options if option.name in hidden and not is_of_core(option)]
    found._hiding = values.only(hiding)
    return found


def for_plugins(values: OptionValues) -> OptionValues:
    """Return the values of a handler as hook plugins see them: their options hide those of the core."""
    return _overlay(values, values._hiding) if values._hiding else values


def _overlay(values: OptionValues, top: OptionValues) -> OptionValues:
    options = [*(option for option in values.options if option.name not in top), *top.options]
    return OptionValues(options, {**values, **top}, values.sources | top.sources, values.warnings)


def read_declared(options: Sequence[Option], config: Mapping[str, Any], environ: Mapping[str, str]) -> OptionValues:
    """Like :func:`read_options`, from a configuration that has other options too."""
    names = _names(options)
    own = {key: value for key, value in _unquoted(config).items() if key in names}
    return read_options(options, config=own, environ=environ)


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
    if missing := describe_missing_plugins([key]):
        return missing[0]
    near = difflib.get_close_matches(key.lower(), names, n=1)
    advice = f"Did you mean '{near[0]}'?" if near else f"The options are: {', '.join(sorted(names))}."
    return f"There is no option {show(key)}. {advice}"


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


def set_for_launcher(values: OptionValues) -> list[str]:
    """Return the names of the options that need a launcher, and that the user has changed from their default."""
    given = (option for option in values.options if option.needs_launcher and values.sources[option.name] != "default")
    return [option.name for option in given if values[option.name] != _default(option, values)]


def describe(values: OptionValues) -> str:
    """Return the options that were given in one line, each with its source. Hides secrets."""
    given = [
        f"{option.name}={option.show(values[option.name])} ({values.sources[option.name]})"
        for option in values.options
        if values.sources[option.name] != "default"
        and (values.sources[option.name], values[option.name]) != ("config timeout", 900)  # torchrun always passes it
    ]
    return ", ".join(given) or "default options"
