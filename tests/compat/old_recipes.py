"""Continues from a checkpoint of an old recipe, as the page on compatibility advises."""

from __future__ import annotations

import re
from pathlib import Path

from tests.docs.guides.reader import ROOT, blocks

PAGE = "docs/extending/compatibility.md"
HEADINGS = {
    "recipes/ddp.py": "DDP before 0.1.23",
    "recipes/fsdp2.py": "FSDP2 before 0.1.27",
    "kubernetes/train.py": "The example for Kubernetes before 0.1.23",
}
TRAINING_LOOP = re.compile(r"^(?=while step |for step )", flags=re.MULTILINE)


def needs_listing(example: str, version: tuple[int, ...]) -> bool:
    """Whether the listing's heading includes the checkpoints of this release."""
    first_without_listing = HEADINGS[example].rpartition(" before ")[2]
    return version < tuple(map(int, first_without_listing.split(".")))


def with_listing(example: str) -> str:
    """Return the source of today's example, with the page's listing before its training loop."""
    (listing,) = blocks(PAGE, HEADINGS[example])
    set_up, loop = TRAINING_LOOP.split((ROOT / "examples" / example).read_text())
    return f"{set_up}{listing.text}\n{loop}"


def rename_old_folder(working_directory: Path) -> None:
    """The page asks for this step only with FSDP2, and only that recipe has such a folder."""
    if (folder := working_directory / "checkpoints").exists():
        folder.rename(working_directory / "old-checkpoints")


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
