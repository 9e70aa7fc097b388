"""Runs the exec plugin of a kubeconfig. The package ``kubernetes`` hides its prompts unless stdout is a terminal."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import IO, Any

_EXTENSION = "client.authentication.k8s.io/exec"
_CERTIFICATE = {"clientCertificateData": "client-certificate-data", "clientKeyData": "client-key-data"}


def run_login(plugin: Mapping[str, Any], cluster: Mapping[str, Any], folder: str) -> tuple[dict[str, str], str]:
    """Run the program in ``folder``. As with kubectl, the user sees its stderr, and may type if stdin is a terminal.

    Returns:
        The credentials as fields of a kubeconfig's user, and when they expire; that may be empty.

    Raises:
        ValueError: The program has failed, or has given no credentials.
    """
    if missing := [key for key in ("command", "apiVersion") if not plugin.get(key)]:
        raise ValueError(f"the user's exec has no '{missing[0]}'")
    spec: dict[str, Any] = {"interactive": plugin.get("interactiveMode") != "Never" and os.isatty(0)}
    if plugin.get("provideClusterInfo"):
        configs = [each["extension"] for each in cluster.get("extensions") or () if each["name"] == _EXTENSION]
        spec["cluster"] = {**cluster, **({"config": configs[0]} if configs else {})}
    request = json.dumps({"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": spec}, default=str)
    variables = {each["name"]: str(each["value"]) for each in plugin.get("env") or ()}
    command = [str(word) for word in (plugin["command"], *(plugin.get("args") or ()))]
    environment = {**os.environ, **variables, "KUBERNETES_EXEC_INFO": request}
    return _read_answer(_run(command, environment, folder, is_interactive=spec["interactive"]), plugin["apiVersion"])


def _run(command: list[str], environment: Mapping[str, str], folder: str, *, is_interactive: bool) -> bytes:
    """Return the program's stdout. That is a file, because a browser that it opens would keep a pipe open."""
    said: deque[bytes] = deque(maxlen=10)
    with tempfile.TemporaryFile() as answer:
        try:
            process = subprocess.Popen(
                command,
                stdin=None if is_interactive else subprocess.DEVNULL,
                stdout=answer,
                stderr=None if os.isatty(2) else subprocess.PIPE,
                cwd=folder,
                env=environment,
            )
        except OSError as error:
            raise ValueError(f"the login failed: {error}") from error
        relay = threading.Thread(target=_relay, args=(process.stderr, said), name="rdzv-login", daemon=True)
        relay.start()
        try:
            status = process.wait()
        finally:
            process.kill()  # after Ctrl-C
        relay.join(5.0 if status else 0.5)
        if status:
            text = b"".join([*said]).decode(errors="replace").strip()[-500:]
            raise ValueError(f"the login failed: {command[0]} exited with {status}. {text}".strip())
        answer.seek(0)
        return answer.read()


def _relay(pipe: IO[bytes] | None, said: deque[bytes]) -> None:
    """Show the program's stderr at once, also a prompt without a line end. Keep its end for the error."""
    if pipe is None:
        return
    with pipe:
        while chunk := os.read(pipe.fileno(), 4096):
            said.append(chunk)
            with suppress(OSError, ValueError, AttributeError):  # our stderr may be closed, or None
                sys.stderr.write(chunk.decode(errors="replace"))
                sys.stderr.flush()


def _read_answer(output: bytes, version: str) -> tuple[dict[str, str], str]:
    try:
        answer = json.loads(output)
        status, answered_version = dict(answer["status"]), answer["apiVersion"]
    except (ValueError, TypeError, KeyError):
        raise ValueError("the login failed: the program's output is not an ExecCredential in JSON") from None
    if answered_version != version:
        raise ValueError(f"the login failed: the program answers with apiVersion {answered_version}, not {version}")
    fields = {"token": status["token"]} if status.get("token") else {}
    if all(map(status.get, _CERTIFICATE)):
        fields |= {field: base64.b64encode(status[key].encode()).decode() for key, field in _CERTIFICATE.items()}
    if not fields:
        raise ValueError("the login failed: the program gave neither a token nor a certificate with its key")
    return fields, status.get("expirationTimestamp") or ""
