"""The options of the etcd backends.

They have the names that torch's etcd backends use; the names of its legacy handler are aliases. Each can also be set in
the environment (``RDZV_ETCD_PASSWORD``, ``RDZV_READ_TIMEOUT``, ...) and in the query of an endpoint URL.
"""

from __future__ import annotations

from dataclasses import replace

from rdzv_core.options import Option

__all__ = ["ETCD_OPTIONS", "LEGACY_OPTIONS", "LONGEST_CALL", "V2_OPTIONS"]

LONGEST_CALL = 6.0
"""Seconds. An etcd member without a leader gives up after 7, and our calls must end before that."""

ETCD_OPTIONS: tuple[Option, ...] = (
    Option(
        name="protocol",
        kind="choice",
        choices=("http", "https"),
        sentence="The protocol, if the endpoint is not a URL; by default `http`.",
    ),
    Option(
        name="ca_cert",
        kind="text",
        aliases=("cacert",),
        sentence="The CA certificate file for `https`; by default the system's CAs.",
    ),
    Option(
        name="ssl_cert",
        kind="text",
        aliases=("cert",),
        sentence="A file with the certificate of this client, if etcd asks for one.",
    ),
    Option(name="ssl_cert_key", kind="text", aliases=("key",), sentence="A file with the private key of `ssl_cert`."),
    Option(
        name="ssl_check_hostname",
        kind="flag",
        default=True,
        sentence="Whether the certificate of an etcd server must name the host of the endpoint.",
    ),
    Option(name="etcd_username", kind="text", sentence="The user name, if the endpoint has none."),
    Option(
        name="etcd_password",
        kind="text",
        secret=True,
        sentence="The password, if the endpoint has none. Set it in the environment: other users can read a command "
        "line.",
    ),
    Option(
        name="password_file",
        kind="text",
        sentence="A file whose first line is the password, if neither the endpoint nor `etcd_password` has one. It is "
        "read again at each login.",
    ),
    Option(
        name="read_timeout",
        kind="duration",
        default=3.0,
        unit="s",
        above=0,
        sentence="How long one call may take, including its retries on other servers. It is extended while etcd is "
        "slow. Values above 6 s have no further effect, because etcd itself gives up after 7 s.",
    ),
    Option(
        name="key_prefix",
        kind="text",
        default="rdzv",
        aliases=("etcd_prefix",),
        sentence="The prefix of every key, as in `rdzv/job-7/run/register`.",
    ),
)
"""The options of ``etcd-v3``, besides those of the handler."""


def _with_default_prefix(prefix: str) -> tuple[Option, ...]:
    return tuple(replace(option, default=prefix) if option.name == "key_prefix" else option for option in ETCD_OPTIONS)


V2_OPTIONS = _with_default_prefix("/torch/elastic/rendezvous")
"""The options of ``etcd-v2``: the same, with torch's directory as prefix."""

LEGACY_OPTIONS = _with_default_prefix("/torchelastic/p2p")
"""The options of ``etcd``: the same, with the directory of torch's legacy handler as prefix."""
