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
_CERTIFICATE_FIELDS = {"clientCertificateData": "client-certificate-data", "clientKeyData": "client-key-data"}
"""Their names in the program's answer, and in a kubeconfig."""

_STDIN = 0
_STDERR = 2
# So many of the last chunks of the program's stderr are kept.
_CHUNKS_KEPT = 10
_CHARACTERS_QUOTED = 500
"""How many of the last characters of the program's stderr an error quotes."""
_RELAY_TIMEOUT = 0.5
_RELAY_TIMEOUT_AFTER_FAILURE = 5.0
"""Seconds to wait for the rest of stderr when the program has exited. The exact values are only margins."""


def run_login(plugin: Mapping[str, Any], cluster: Mapping[str, Any], folder: str) -> tuple[dict[str, str], str]:
    """Run the program in ``folder``. As with kubectl, the user sees its stderr, and may type if stdin is a terminal.

    Returns:
        The credentials as fields of a kubeconfig's user, and when they expire; that may be empty.

    Raises:
        ValueError: The program has failed, or has given no credentials.
    """
    for key in ("command", "apiVersion"):
        if not plugin.get(key):
            raise ValueError(f"the user's exec has no '{key}'")

    is_interactive = plugin.get("interactiveMode") != "Never" and os.isatty(_STDIN)
    exec_info = _exec_info(plugin, cluster, is_interactive=is_interactive)
    variables = {each["name"]: str(each["value"]) for each in plugin.get("env") or ()}
    environment = {**os.environ, **variables, "KUBERNETES_EXEC_INFO": exec_info}
    arguments = plugin.get("args") or ()
    command = [str(word) for word in (plugin["command"], *arguments)]

    output = _run(command, environment, folder, is_interactive=is_interactive)
    return _read_answer(output, plugin["apiVersion"])


def _exec_info(plugin: Mapping[str, Any], cluster: Mapping[str, Any], *, is_interactive: bool) -> str:
    """Return the request that kubectl would give the program: an ExecCredential in JSON."""
    spec: dict[str, Any] = {"interactive": is_interactive}
    if plugin.get("provideClusterInfo"):
        spec["cluster"] = dict(cluster)
        # One extension of the cluster is reserved for the settings of this program.
        extensions = cluster.get("extensions") or ()
        configs = [each["extension"] for each in extensions if each["name"] == _EXTENSION]
        if configs:
            spec["cluster"]["config"] = configs[0]
    return json.dumps({"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": spec}, default=str)


def _run(command: list[str], environment: Mapping[str, str], folder: str, *, is_interactive: bool) -> bytes:
    """Run the program, and return its stdout.

    The program may open a browser for the login. The browser inherits stdout, and may outlive the program. Reading a
    pipe to its end would then block until the browser exits. So stdout goes to a file.
    """
    stderr_tail: deque[bytes] = deque(maxlen=_CHUNKS_KEPT)
    with tempfile.TemporaryFile() as answer:
        try:
            process = subprocess.Popen(
                command,
                stdin=None if is_interactive else subprocess.DEVNULL,
                stdout=answer,
                # The program writes to a terminal directly. Any other stderr goes through ``_relay``.
                stderr=None if os.isatty(_STDERR) else subprocess.PIPE,
                cwd=folder,
                env=environment,
            )
        except OSError as error:
            raise ValueError(f"the login failed: {error}") from error

        # If stderr is a terminal, ``process.stderr`` is None. The relay then ends at once.
        relay = threading.Thread(target=_relay, args=(process.stderr, stderr_tail), name="rdzv-login", daemon=True)
        relay.start()
        try:
            status = process.wait()
        finally:
            process.kill()  # in case Ctrl-C has ended the wait; it does nothing after an exit

        # A browser may keep stderr open, so wait only a short time for the relay to end. Wait longer after a failure,
        # because the error quotes the end of stderr.
        has_failed = status != 0
        relay.join(_RELAY_TIMEOUT_AFTER_FAILURE if has_failed else _RELAY_TIMEOUT)
        if has_failed:
            chunks = list(stderr_tail)  # a copy, since the relay may still append
            stderr = b"".join(chunks).decode(errors="replace").strip()
            text = stderr[-_CHARACTERS_QUOTED:]
            raise ValueError(f"the login failed: {command[0]} exited with {status}. {text}".strip())
        answer.seek(0)
        return answer.read()


def _relay(pipe: IO[bytes] | None, stderr_tail: deque[bytes]) -> None:
    """Show the program's stderr at once, also a prompt without a line end. Keep its end for the error."""
    if pipe is None:
        return
    with pipe:
        while chunk := os.read(pipe.fileno(), 4096):
            stderr_tail.append(chunk)
            with suppress(OSError, ValueError, AttributeError):  # our stderr may be closed, or None
                sys.stderr.write(chunk.decode(errors="replace"))
                sys.stderr.flush()


def _read_answer(output: bytes, version: str) -> tuple[dict[str, str], str]:
    """Return the credentials in the program's output as fields of a kubeconfig's user, and when they expire."""
    try:
        answer = json.loads(output)
        status = dict(answer["status"])
        answered_version = answer["apiVersion"]
    except ValueError, TypeError, KeyError:
        raise ValueError("the login failed: the program's output is not an ExecCredential in JSON") from None
    if answered_version != version:
        raise ValueError(f"the login failed: the program answers with apiVersion {answered_version}, not {version}")

    fields = {}
    if status.get("token"):
        fields["token"] = status["token"]
    if all(status.get(key) for key in _CERTIFICATE_FIELDS):
        for key, field in _CERTIFICATE_FIELDS.items():
            fields[field] = base64.b64encode(status[key].encode()).decode()  # a kubeconfig has them in Base64
    if not fields:
        raise ValueError("the login failed: the program gave neither a token nor a certificate with its key")
    return fields, status.get("expirationTimestamp") or ""
