"""Continues from a checkpoint of an old recipe, as the page on compatibility advises."""

from __future__ import annotations

import re
from pathlib import Path

from tests.docs.guides.reader import ROOT, blocks

PAGE = "docs/extending/compatibility.md"
HEADINGS = {
    "recipes/ddp.py": "DDP before 0.1.28",
    "recipes/fsdp2.py": "FSDP2 before 0.1.28",
    "kubernetes/train.py": "The example for Kubernetes before 0.1.23",
}
TRAINING_LOOP = re.compile(r"^(?=for epoch |for step )", flags=re.MULTILINE)


def needs_listing(example: str, version: tuple[int, ...]) -> bool:
    """Whether the listing's heading includes the checkpoints of this release."""
    first_without_listing = HEADINGS[example].rpartition(" before ")[2]
    return version < tuple(map(int, first_without_listing.split(".")))


def with_listing(example: str, working_directory: Path) -> str:
    """Return the source of today's example, after the page's steps for the old checkpoint in that directory."""
    (block,) = blocks(PAGE, HEADINGS[example])
    listing = block.text
    if (working_directory / "checkpoint.pt").exists():
        listing = listing.replace('find_latest("old-checkpoints") / ', "")

    set_up, loop = TRAINING_LOOP.split((ROOT / "examples" / example).read_text())
    if example.startswith("recipes/"):
        loop = _start_at_done(loop)
    return f"{set_up}{listing}\n{loop}"


def _start_at_done(loop: str) -> str:
    _, listing = blocks("docs/checkpoints.md", "Continue an earlier run")
    [first_epoch] = re.findall(r"checkpoints\.epochs\(.*, ", listing.text)
    [skip] = re.findall(r" +if .*\n +continue\n", listing.text)

    loop = loop.replace("checkpoints.epochs(", first_epoch).replace("for _, ", "for index, ")
    return loop.replace("enumerate(loader):\n", f"enumerate(loader):\n{skip}")


def print_each_step(source: str) -> str:
    """Let an example print the line "trained" in each step."""
    return re.sub(r"(?=checkpoints\.after_step\(|schedule\.step\()", "print('trained'); ", source)


def rename_old_folder(working_directory: Path) -> None:
    for name in ("checkpoints", "ddp-checkpoints"):
        if (folder := working_directory / name).exists():
            folder.rename(working_directory / "old-checkpoints")


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
