"""Reads the URL of a server, also in the forms of redis-py, Celery and Spring (Lettuce).

>>> str(read_url("redis-sentinel://a,b/2#jobs").endpoint)
'redis+sentinel://a:26379,b:26379/jobs/2'
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Literal, NoReturn, TypeAlias

from rdzv_core.endpoint import Endpoint, mask_endpoint, parse_endpoint
from rdzv_core.text import clean

__all__ = ["Mode", "Url", "read_url"]

Mode: TypeAlias = Literal["single", "sentinel", "cluster", "witness"]
"""A witness is a Sentinel, or a node of a cluster, while it is asked for the primary."""

SCHEMES = ("redis", "rediss", "unix", "redis+sentinel", "rediss+sentinel", "redis+cluster", "rediss+cluster")
OTHER_SCHEMES = {
    **{scheme.replace("redis", "valkey"): scheme for scheme in SCHEMES if scheme != "unix"},
    "redis+unix": "unix",
    "redis+socket": "unix",
    "redis-socket": "unix",
    "sentinel": "redis+sentinel",
    "redis-sentinel": "redis+sentinel",
    "rediss-sentinel": "rediss+sentinel",
}
_OTHER_KEYS = {
    "username": "redis_username",
    "password": "redis_password",
    "protocol": "redis_protocol",
    "socket_timeout": "read_timeout",
    "database": "db",
    "virtual_host": "db",
    "master_name": "service",
    "service_name": "service",
    "sentinelMasterId": "service",
}
_PASSED_ON = ("client_name", "ssl_ciphers", "ssl_min_version")
_NOT_NEEDED = re.compile(  # redis-py's options for what rdzv-redis always does, or for replies that users never see
    "socket_(connect_timeout|keepalive|read_size)|timeout|retry_on_(timeout|error)|health_check_interval"
    "|(decode|legacy)_responses|encoding(_errors)?|lib_(name|version)"
)
_LARGEST_DATABASE = 2**31 - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Url:
    """What an endpoint says."""

    endpoint: Endpoint
    """With one of :data:`SCHEMES`, or none."""
    mode: Mode
    service: str
    """The name under which Sentinels monitor the primary."""
    database: int
    options: dict[str, str]
    passed_on: dict[str, str]


def read_url(text: str) -> Url:
    """Read an endpoint; an empty one is ``localhost``.

    Raises:
        ValueError: It is not understood. The error shows no password.
    """
    where = _parse(clean(text))
    mode: Mode = "sentinel" if "sentinel" in where.scheme else "cluster" if "cluster" in where.scheme else "single"
    if mode == "single" and len(where.addresses) > 1:
        _refuse(
            text,
            "lists several addresses. Write redis+sentinel://HOST,HOST/SERVICE for Sentinels, or "
            "redis+cluster://HOST,HOST for a cluster",
        )
    options = {_OTHER_KEYS.get(key, key): value for key, value in where.parameters if not _NOT_NEEDED.fullmatch(key)}
    passed_on = {key: options.pop(key) for key in _PASSED_ON if key in options}
    if "credential_provider" in options:
        _refuse(text, "names code to run. Set credential_provider as an option, or RDZV_CREDENTIAL_PROVIDER")
    if unusable := [key for key in options if re.fullmatch("ssl_(ca_path|ca_data|password|.*_flags)", key)]:
        _refuse(text, f"has the option {unusable[0]}, which needs a redis-py client. Pass such a client")
    if options.pop("ssl_cert_reqs", "required").lower().removeprefix("cert_") not in ("required", "optional"):
        _refuse(
            text,
            "turns off the check of the server's certificate, but it is always checked. Leave out ssl_cert_reqs, and "
            "name the certificate or its authority with ssl_ca_certs",
        )
    path, service = "" if where.is_unix_socket else where.path.strip("/"), ""
    if mode == "sentinel":
        service = options.pop("service", "")
        if not service and not path.isdecimal():
            service, _, path = path.partition("/")
        if not service:
            _refuse(
                text,
                "lacks the Sentinel service name (Celery's master_name). Write "
                f"{where.scheme}://{','.join(map(str, where.addresses))}/SERVICE{'/' if path else ''}{path}",
            )
        others = tuple(pair for pair in where.parameters if _OTHER_KEYS.get(pair[0], pair[0]) != "service")
        where = replace(where, path=f"/{service}/{path}".rstrip("/"), parameters=others)
    database = _database(text, {path, options.pop("db", "")} - {""})
    return Url(endpoint=where, mode=mode, service=service, database=database, options=options, passed_on=passed_on)


def _parse(text: str) -> Endpoint:
    given, is_url, rest = text.partition("://")
    scheme = OTHER_SCHEMES.get(given.lower(), given.lower()) if is_url else ""
    if "sentinel" not in scheme:
        text = f"{scheme}://{rest}" if is_url else text
        return parse_endpoint(text, default_port=6379, schemes=SCHEMES, allow_list=True, allow_empty=True)
    rest = re.sub(r"#(?=[\w.-]+$)", "&service=" if "?" in rest else "?service=", rest)  # Spring
    parts = [
        parse_endpoint(f"{scheme}://{part}", default_port=26379, schemes=SCHEMES, allow_list=True)
        for part in rest.removesuffix(";").split(f";{given}://")  # Celery
    ]
    first = parts[0]
    if given.lower().endswith("-sentinel") and first.password is None:  # Spring has no colon before a password
        first = replace(first, user=None, password=first.user)
    return replace(
        first,
        addresses=tuple(address for part in parts for address in part.addresses),
        path=first.path or parts[-1].path,
        parameters=tuple({key: value for part in parts for key, value in part.parameters}.items()),
    )


def _database(text: str, named: set[str]) -> int:
    if len(named) > 1:
        _refuse(text, "names two databases; leave out the path or '?db='")
    number = next(iter(named), "0")
    if not re.fullmatch(r"[0-9]{1,10}", number) or int(number) > _LARGEST_DATABASE:
        _refuse(text, "has a database that is not a number, as in /0. A password needs @HOST after it")
    return int(number)


def _refuse(text: str, why: str) -> NoReturn:
    raise ValueError(f"The rendezvous endpoint {mask_endpoint(clean(text))!r} {why}.")
