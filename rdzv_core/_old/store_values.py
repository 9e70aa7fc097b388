"""The earlier home of some names of :mod:`rdzv_core.kit.server_store`."""

from rdzv_core.kit.server_store import Value, addend, key_list, value_bytes

__all__ = ["Value", "addend", "key_list", "value_bytes"]
