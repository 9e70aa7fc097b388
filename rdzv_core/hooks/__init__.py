"""Hooks: plugins get events, describe nodes, refuse a join and order ranks. See ``docs/extending/hooks.md``.

A plugin has an entry point in the group ``rdzv_core.hooks``. Its functions have the names of the hooks in
:mod:`rdzv_core.hooks.specs`, and the decorator :data:`hookimpl`.
"""

from rdzv_core.api import JoinedRound
from rdzv_core.hooks.manager import Hooks
from rdzv_core.hooks.specs import Member, hookimpl

__all__ = ["Hooks", "JoinedRound", "Member", "hookimpl"]
