"""Tells gloo which interface to use, if it would otherwise listen where no other machine can reach it."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

from rdzv_core.endpoint import is_loopback
from rdzv_core.kit.interfaces import GLOO_VARIABLE, describe_useless_host_name, interface_of

logger = logging.getLogger("rdzv_core.torchrun")


class GlooInterface:
    """Decides once for a launcher, in its first round with another machine."""

    def __init__(self) -> None:
        self._has_decided = False
        self._has_set = False

    def choose(self, own: str, members: Iterable[str], *, is_typed: bool) -> None:
        """Take the addresses of this node and of some members. ``is_typed`` means that the user has given ours."""
        if self._has_decided:
            return

        # On one machine, gloo works with any address. A later round may have a second machine.
        has_other_machine = any(address != own and not is_loopback(address) for address in members)
        if not has_other_machine or is_loopback(own):
            return
        self._has_decided = True

        if os.environ.get(GLOO_VARIABLE):  # the user has chosen
            return
        cause = describe_useless_host_name()
        if not cause:  # the address that gloo takes from the host name may work
            return

        interface = interface_of(own)
        if interface is None or is_typed:  # with --local-addr, the user manages the network
            text = "%s, so gloo cannot connect the machines. If the script uses gloo, set %s=%s."
            logger.info(text, cause, GLOO_VARIABLE, interface or "INTERFACE")
            return

        logger.info("%s, so gloo would fail between machines. The workers get %s=%s.", cause, GLOO_VARIABLE, interface)
        os.environ[GLOO_VARIABLE] = interface
        self._has_set = True

    def close(self) -> None:
        """Remove the variable if we have set it, because a program may start another job."""
        if self._has_set:
            self._has_set = False
            os.environ.pop(GLOO_VARIABLE, None)
