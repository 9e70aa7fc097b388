"""The server and the credentials that kubectl uses. The loader of the package ``kubernetes`` reads them."""

from __future__ import annotations

import binascii
import os
import re
import ssl
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from math import inf
from time import time
from typing import Any

from rdzv_core.kit.tls import client_context
from rdzv_core.text import clean, show

from .credentials import Credentials, check_token
from .login_program import run_login

_BY_PROXY = "run `kubectl proxy`, and use the endpoint http://127.0.0.1:8001/NAMESPACE"
_UNSUPPORTED = ("proxy-url", "as", "username")  # fields of a cluster or a user


@dataclass(kw_only=True, repr=False)
class _Login:
    """The loader fills this in, as it would the configuration of its own client."""

    api_key: dict[str, str] = field(default_factory=dict)
    ssl_ca_cert: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    verify_ssl: bool = True


def find_kubeconfig(context: str | None, environ: Mapping[str, str]) -> Kubeconfig | None:
    """Return a context of the user's kubeconfig, by default the current one; None if there is no file."""
    names = clean(environ.get("KUBECONFIG", "")) or "~/.kube/config"
    paths = [os.path.expanduser(name) for name in names.split(os.pathsep)]
    found = tuple(path for path in paths if os.path.isfile(path) and os.path.getsize(path))
    return _open(found, context) if found else None


@lru_cache(maxsize=8)  # a command may open many runs, and an exec plugin may ask the user
def _open(paths: tuple[str, ...], context: str | None) -> Kubeconfig:
    return Kubeconfig(paths, context)


class Kubeconfig(Credentials):
    """One context of these files. It logs in when that is first needed, and again when the login has expired.

    Attributes:
        server: The URL of the API server.
    """

    account = "The user of the kubeconfig"
    authority = "certificate-authority in the kubeconfig"

    def __init__(self, paths: tuple[str, ...], context: str | None) -> None:
        self._paths = os.pathsep.join(paths)
        self._lock = threading.Lock()
        self._login = _Login()
        self._expiry = -inf  # so the first use logs in

        with self._loading() as library:
            files = library.KubeConfigMerger(self._paths)
            self._context = _choose_context(files, context)
            chosen = _entry(files, "context", self._context)  # it names a cluster, and may name a user and a namespace
            cluster = _entry(files, "cluster", chosen.get("cluster"))
            user = _entry(files, "user", chosen["user"]) if chosen.get("user") else {}
            for key in _UNSUPPORTED:
                if cluster.get(key) or user.get(key):
                    raise ValueError(f"'{key}' is not supported. Instead, {_BY_PROXY}")
            if not cluster.get("server"):
                raise ValueError(f"the cluster '{chosen['cluster']}' has no server")

        self.server = str(cluster["server"])
        self.server_name = cluster.get("tls-server-name")  # the client expects this name in the server's certificate
        self._namespace = str(chosen.get("namespace") or "default")
        self._is_plain_http = self.server.lower().startswith("http://")

    def token(self) -> str | None:
        """Return the user's token. As kubectl does, send none over plain HTTP."""
        if self._is_plain_http:
            return None
        header = next(iter(self._log_in().api_key.values()), None)
        if not header:  # the user may have a certificate instead
            return header
        return check_token(header.removeprefix("Bearer ").strip(), f"The kubeconfig {self._paths}")

    def tls(self) -> ssl.SSLContext | None:
        """Trust the cluster's authority, and show the user's certificate."""
        if self._is_plain_http:
            return None
        login = self._log_in()
        context = client_context(
            ca=login.ssl_ca_cert,
            cert=login.cert_file,
            key=login.key_file,
            check_hostname=login.verify_ssl,
            options=("certificate-authority", "client-certificate", "client-key"),  # what errors call the three files
        )
        if not login.verify_ssl:  # the file has insecure-skip-tls-verify
            context.verify_mode = ssl.CERT_NONE
        return context

    def namespace(self) -> str:
        """Return the namespace of the context."""
        return self._namespace

    def forget(self) -> None:
        """Read the files and run an exec plugin again at the next request."""
        self._expiry = -inf

    def _log_in(self) -> _Login:
        with self._lock:
            if time() >= self._expiry:
                self._login, self._expiry = self._load_login()
            return self._login

    def _load_login(self) -> tuple[_Login, float]:
        """Read the files again. Return the credentials, and when they expire."""
        login = _Login()
        with self._loading() as library:
            files = library.KubeConfigMerger(self._paths)
            _lower_schemes(files)
            exec_expiry = _replace_exec_by_credentials(files, self._context)
            loader = library.KubeConfigLoader(
                files.config, self._context, config_base_path=None, config_persister=files.save_changes
            )
            loader.load_and_set(login)
            # An exec plugin tells its own expiry. For other logins, the loader has `expiry` only if they expire.
            if exec_expiry:
                expiry = library.parse_rfc3339(exec_expiry)
            else:
                expiry = getattr(loader, "expiry", None)
        return login, (expiry.timestamp() if expiry else inf)

    @contextmanager
    def _loading(self) -> Iterator[Any]:
        """Yield the loader's module, and raise each of its errors as a ``ValueError``."""
        try:
            from kubernetes.config import kube_config
        except ImportError as error:
            text = f"Reading {self._paths} needs the extra rdzv-k8s[kubeconfig]: pip install kubernetes."
            raise ValueError(f"{text} Or {_BY_PROXY}.") from error

        try:
            yield kube_config
        except Exception as error:  # the loader checks no types, so a wrong file can raise anything
            reason = _explain(error, kube_config)
            raise ValueError(f"Cannot use the kubeconfig {self._paths}: {reason.rstrip('.')}.") from None


def _explain(error: Exception, library: Any) -> str:
    """Say what an error of the loader means for the file."""
    if isinstance(error, UnicodeError):
        return "it is not text in UTF-8. Save it as UTF-8"
    if isinstance(error, binascii.Error):
        return "a field whose name ends in '-data' is not base64, or was cut short"

    one_line = " ".join(str(error).split())
    # Cut the text at "/{": from there on, the loader quotes a whole entry, with its secrets.
    reason = re.sub(r"/\{.*", "", one_line)
    if isinstance(error, library.yaml.YAMLError):
        return f"it is not valid YAML ({reason})"
    if isinstance(error, TypeError | AttributeError | KeyError):
        return f"it does not have the form of one ({reason})"
    return reason


def _choose_context(files: Any, given: str | None) -> str:
    """For kubectl the first file with a current context counts; the loader would take the last."""
    for name in (given, *(file.get("current-context") for file in files.config_files.values())):
        if name:
            return str(name)
    raise ValueError("it has no current context. Run `kubectl config use-context`, or set RDZV_KUBE_CONTEXT")


def _entry(files: Any, kind: str, name: object) -> dict[str, Any]:
    """Return the fields of a context, a cluster or a user."""
    entries = {each["name"]: each.value for each in files.config.value[f"{kind}s"]}
    if name not in entries:
        raise ValueError(f"it has no {kind} {show(str(name))}. Its {kind}s: {', '.join(entries) or 'none'}")
    return {**(entries[name].get(kind) or {})}


def _lower_schemes(files: Any) -> None:
    """Turn ``HTTPS://`` into ``https://`` in ``files``. Otherwise the loader skips the certificates."""
    for entry in files.config.value["clusters"]:
        cluster = entry.value.get("cluster") or {}
        if server := cluster.get("server"):
            cluster["server"] = re.sub(r"(?i)^https://", "https://", str(server))


def _replace_exec_by_credentials(files: Any, context: str) -> str:
    """If the context's user logs in with an exec plugin, run it, and put its credentials into ``files`` instead.

    The loader could run the plugin too, but would hide its prompts.

    Returns:
        When the credentials expire; empty if no plugin has run, or if it does not say.
    """
    chosen = _entry(files, "context", context)
    user_entries = {each["name"]: each for each in files.config.value["users"]}
    if not chosen.get("user"):
        return ""

    user_entry = user_entries[chosen["user"]]
    user = user_entry.value.get("user") or {}  # the loader wraps each entry; ``value`` is the plain dict
    if not user.get("exec"):
        return ""
    if any(user.get(key) for key in ("token", "tokenFile", "auth-provider")):  # these win over a plugin
        return ""

    folder = os.path.dirname(os.path.abspath(user_entry.path))  # of the file that defines this user
    plugin = user.pop("exec")  # so that the loader does not run it too
    cluster = _entry(files, "cluster", chosen["cluster"])
    fields, expires = run_login(plugin, cluster, folder)
    user.update(fields)  # only in memory: the loader saves a file only for an auth-provider
    return expires
