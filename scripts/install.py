"""Does what ``pip install`` does in the environment of this Python, but faster: python scripts/install.py ARGUMENTS

It lets uv install. uv reads none of pip's settings, such as a mirror or a folder of wheels, so this passes them on.
pip itself installs if it has a setting that is not listed here, or if uv fails. Neither compiles the installed files.
"""

from __future__ import annotations

import ast
import os
import subprocess
import sys

PIP = (sys.executable, "-u", "-m", "pip", "--disable-pip-version-check")
UV = (sys.executable, "-m", "uv", "--no-config")

SECTIONS = ("global", "install", ":env:")
"""The parts of pip's configuration that apply to an install. A later one overrides the earlier ones."""

VARIABLE_OF = {
    "cert": "SSL_CERT_FILE",
    "constraint": "UV_CONSTRAINT",
    "default-timeout": "UV_HTTP_TIMEOUT",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "index-url": "UV_INDEX_URL",
    "timeout": "UV_HTTP_TIMEOUT",
}
"""uv's variable for each setting of pip. On a command line, other users could read a mirror's password."""

WITHOUT_EFFECT = ("config-file", "disable-pip-version-check", "progress-bar", "require-virtualenv", "root-user-action")
"""These settings change neither what is installed, nor where it comes from."""

KEPT_OF_UV = ("UV_CACHE_DIR", "UV_LINK_MODE")
"""The user's other variables for uv could name an index that pip would not use."""


def read_settings(listing: str) -> dict[str, str]:
    """Return pip's settings for an install. ``listing`` is the output of ``pip config list``."""
    settings = {}
    for section in SECTIONS:
        for line in listing.splitlines():
            key, _, value = line.partition("=")
            if key.startswith(f"{section}."):
                settings[key.removeprefix(f"{section}.")] = ast.literal_eval(value)
    return settings


def translate(settings: dict[str, str]) -> dict[str, str] | None:
    """Return the variables with which uv follows these settings of pip; None if it cannot."""
    variables = {}
    for name, value in settings.items():
        if name in WITHOUT_EFFECT or not value:
            continue
        if name not in VARIABLE_OF:
            return None
        separator = "," if name == "find-links" else " "
        variables[VARIABLE_OF[name]] = separator.join(value.split())
    return variables


def install_with_uv(arguments: list[str], variables: dict[str, str]) -> bool:
    """Return whether it has succeeded."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("UV_") or name in KEPT_OF_UV}
    like_pip = "--index-strategy=unsafe-best-match"  # the best version of all indexes, and not that of the first one
    command = [*UV, "pip", "install", f"--python={sys.executable}", like_pip, *arguments]
    return subprocess.call(command, env=inherited | variables) == 0


def main(arguments: list[str]) -> int:
    """Install, and return the exit status."""
    # PIP_QUIET would hide the list, and with it the user's mirror. So ask for more output than any setting takes away.
    listing = subprocess.check_output([*PIP, "config", "list", "-vvv"], text=True)
    variables = translate(read_settings(listing))
    if variables is not None and install_with_uv(arguments, variables):
        return 0
    return subprocess.call([*PIP, "install", "--no-compile", *arguments])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
