"""Writes a new backend from the files in ``template/``: the command ``rdzv new-backend``."""

from __future__ import annotations

import re
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

from rdzv_core.discovery import BACKENDS, TORCHRUN, Discovery

__all__ = ["new_backend"]

TEMPLATE = Path(__file__).with_name("template")

NEXT = """\
{folder} holds a backend that works. Its store is an SQLite file. Install and test it:

    cd {folder}
    pip install --editable .
    pytest  # takes about half a minute

Then replace SQLite by your store, in {module}.py and back_door.py.
"""


def command(parser: ArgumentParser) -> Callable[[Namespace], None]:
    """Generate a working backend as a template for your own."""
    parser.add_argument("name", metavar="NAME", help="the name for --rdzv-backend")
    folder = parser.add_argument("folder", metavar="[FOLDER]", help="where to write the files (default: rdzv-NAME)")
    folder.required = False  # not nargs="?": before Python 3.13, argparse then refuses it after an option
    parser.add_argument(
        "--level", type=int, choices=(1, 2), default=1, help="1: up to a few hundred nodes; 2: thousands"
    )
    return lambda given: new_backend(given.name, given.folder, level=given.level)


def new_backend(name: str, folder: str | None = None, *, level: int = 1) -> None:
    """Write a distribution with a backend that works, and its tests. Print what to do next.

    Args:
        name: The name for ``--rdzv-backend``.
        folder: The folder for the files; None for ``rdzv-NAME``.
        level: The level of the contract that the backend implements, 1 or 2.

    Raises:
        ValueError: The name is invalid or taken, a file exists, or the folder cannot be written.
    """
    from rdzv_core.registry import EXTRAS  # `rdzv --help` imports this module

    if not re.fullmatch(r"[a-z][a-z0-9]*(-[a-z0-9]+)*", name):
        raise ValueError(f"The name '{name}' must consist of lower-case letters, digits and single hyphens: my-store2.")
    module, installed = f"rdzv_{name.replace('-', '_')}", Discovery()
    if name in {*installed.names(BACKENDS), *installed.names(TORCHRUN), *EXTRAS} or find_spec(module):
        raise ValueError(f"The name '{name}' is taken by a backend or by the installed package {module}. Use another.")
    words = {"rdzv_mystore": module, "Mystore": name.title().replace("-", ""), "mystore": name}
    if level == 2:
        words["RegisterConformance"] = "CoordinationConformance"
    target = Path(folder or f"rdzv-{name}")
    texts = {
        target / _replaced(path.name, words): _replaced(path.read_text(encoding="utf-8"), words)
        for path in (*TEMPLATE.glob("*.*"), *TEMPLATE.glob(f"level{level}/*.py"))
    }
    for path in texts:
        if path.exists():
            raise ValueError(f"The file {path} exists, so nothing was written. Name another folder.")
    try:
        target.mkdir(parents=True, exist_ok=True)
        for path, text in texts.items():
            path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ValueError(f"Cannot write to the folder {target}: {error}. Name another folder.") from error
    sys.stdout.write(NEXT.format(folder=target, module=module))


def _replaced(text: str, words: dict[str, str]) -> str:
    return re.sub("|".join(words), lambda found: words[found[0]], text)
