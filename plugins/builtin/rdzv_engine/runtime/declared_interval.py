"""Lengthens the default keep-alive interval for a backend that declares slow writes."""

from __future__ import annotations

from rdzv_core.backend import RendezvousBackend
from rdzv_core.kit.register_coordination.crowding import declared_write_seconds, interval_for
from rdzv_core.options import HANDLER_OPTIONS, OptionValues
from rdzv_core.options.reading import with_value

_INTERVAL = next(option for option in HANDLER_OPTIONS if option.name == "keep_alive_interval")


def with_declared_interval(values: OptionValues, backend: RendezvousBackend, max_nodes: int) -> OptionValues:
    """Return the handler's options with the keep-alive interval that follows from the backend's ``write_seconds``.

    The options stay as they are if the user or the backend's creator has chosen an interval, or if the default is long
    enough.

    Raises:
        ValueError: ``write_seconds`` is not valid, or the interval would be too long.
    """
    write_seconds = declared_write_seconds(backend)
    interval = interval_for(max_nodes, write_seconds)

    is_set_by_user = values.sources[_INTERVAL.name] != "default"
    # If the backend's creator has set its own default, ``values.options`` has a changed copy in place of _INTERVAL.
    has_creator_default = not any(option is _INTERVAL for option in values.options)
    if is_set_by_user or has_creator_default or interval <= _INTERVAL.default:
        return values

    try:
        _INTERVAL.read(interval)
    except ValueError as error:
        raise ValueError(
            f"The backend '{backend.name}' declares write_seconds={write_seconds:g}, which is too long for "
            f"{max_nodes} nodes. {error}"
        ) from None
    return with_value(values, _INTERVAL.name, interval, source="backend")
