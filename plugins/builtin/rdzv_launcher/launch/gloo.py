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
        """Set gloo's variable for the workers, or advise the user to, if gloo would fail between machines.

        Args:
            own: The address of this node.
            members: The addresses of some members of the round.
            is_typed: The user has given ``own`` with ``--local-addr``.
        """
        if self._has_decided:
            return

        # While the job is on one machine, gloo works with any address. Decide nothing yet, because a later round may
        # have a second machine.
        other_addresses = (address for address in members if address != own)
        has_other_machine = any(not is_loopback(address) for address in other_addresses)
        if not has_other_machine:
            return
        if is_loopback(own):  # this address names no interface that other machines could reach
            return
        self._has_decided = True

        if os.environ.get(GLOO_VARIABLE):  # the user has chosen an interface
            return

        # By default, gloo listens at the address of the host name. The cause is empty if that address may work.
        cause = describe_useless_host_name()
        if not cause:
            return

        # Only give advice if the interface is unknown, or if the user manages the network, as --local-addr shows.
        interface = interface_of(own)
        if interface is None or is_typed:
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
