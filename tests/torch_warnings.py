"""What torch prints only on some machines."""

from __future__ import annotations

import re

NO_DNS = re.compile(r"^\[W.*\] \[c10d\] The hostname of the client socket cannot be retrieved\. err=-3\n", re.MULTILINE)


def without_dns_warnings(stderr: str) -> str:
    """Remove the line that a TCPStore prints for each connection if no DNS server answers."""
    return NO_DNS.sub("", stderr)
