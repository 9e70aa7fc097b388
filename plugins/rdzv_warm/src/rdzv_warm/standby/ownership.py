"""Which modules are the user's own, and which belong to a library.

The user's own modules must wait before they could read a checkpoint. Libraries may run on. So a library that we take
for the user's own costs only time, but the opposite mistake can cost a checkpoint.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from functools import cache
from glob import iglob
from importlib.machinery import all_suffixes
from pathlib import Path
from types import ModuleType
from urllib.parse import unquote_to_bytes, urlsplit

from rdzv_warm import guesses


def own_files() -> Iterator[str]:
    """Yield the files of the user's own modules that are imported."""
    for name, module in list(sys.modules.items()):
        file = vars(module).get("__file__") if type(module) is ModuleType else None  # others may import on access
        if isinstance(file, str) and is_own(name, file):
            yield file


def is_own(module: str, file: str) -> bool:
    """Whether a module belongs to the user's program, and not to Python or to an installed library."""
    package = module.partition(".")[0]
    if package == "__main__":
        return True
    # What "python -u -m MODULE" runs is the program, even if it is installed.
    if sys.orig_argv[2] == "-m":
        main_package = sys.orig_argv[3].partition(".")[0]
        if package == main_package:
            return True
    if package in sys.stdlib_module_names or package in guesses.ALWAYS_LIBRARIES:
        return False

    # The innermost entry of sys.path decides, because a virtual environment may lie inside the user's project.
    folders = [folder for folder in map(str, sys.path) if file.startswith(folder + os.sep)]
    if not folders:
        return True
    innermost = max(folders, key=len)
    relative_path = file.removeprefix(innermost + os.sep)

    if relative_path in _modules_from_the_project(innermost):
        return True
    if innermost.endswith(guesses.LIBRARY_FOLDER_SUFFIX):
        return False
    # After "pip install --target", the user's modules may lie beside libraries, even in the same package.
    return relative_path not in _installed_modules(innermost)


def has_libraries(folder: str) -> bool:
    """Whether an entry of ``sys.path`` holds installed packages."""
    return folder.endswith(guesses.LIBRARY_FOLDER_SUFFIX) or bool(_records(folder))


@cache
def _records(folder: str) -> list[Path]:
    """Return the installer's list of files for each distribution in a folder."""
    return [Path(folder, record) for record in iglob(guesses.LIBRARY_RECORD, root_dir=folder)]


@cache
def _installed_modules(folder: str) -> set[str]:
    """Return the modules that an installer has put into a folder, as paths relative to it."""
    return {module for record in _records(folder) for module in _recorded_modules(record)}


@cache
def _modules_from_the_project(folder: str) -> set[str]:
    """Return those installed modules that are copies from the user's project, as after ``pip install .``."""
    modules: set[str] = set()
    for record in _records(folder):
        source = _source_folder(record.with_name(guesses.ORIGIN_RECORD))
        if source is not None and _is_the_project(source):
            modules.update(_recorded_modules(record))
    return modules


def _recorded_modules(record: Path) -> list[str]:
    try:
        lines = os.fsdecode(record.read_bytes()).splitlines()
    except OSError:
        return []
    paths = (line.partition(",")[0] for line in lines)  # a line is "path,hash,size"
    suffixes = tuple(all_suffixes())
    return [path for path in paths if path.endswith(suffixes)]


def _source_folder(origin_record: Path) -> Path | None:
    """Return the folder from which an installer has copied a distribution; None if it names no such folder."""
    try:
        origin = json.loads(origin_record.read_bytes())
    except OSError, ValueError:
        return None

    match origin:
        case {"dir_info": {"editable": True}}:
            # Nothing was copied. The installed module is the installer's import hook, which must be able to run.
            return None
        case {"dir_info": _, "url": str(url)} if url.startswith("file:"):
            path = os.fsdecode(unquote_to_bytes(urlsplit(url).path))
            return Path(os.path.realpath(path))
        case _:
            return None


def _is_the_project(folder: Path) -> bool:
    """Whether a folder holds the working folder or the script, at any depth."""
    places = [os.getcwd()]
    script = sys.orig_argv[2]  # the command is "python -u SCRIPT" or "python -u -m MODULE"
    if script != "-m":
        places += [script, os.path.dirname(script)]  # they lead to different folders if the script is a link
    return any(Path(os.path.realpath(place)).is_relative_to(folder) for place in places)
