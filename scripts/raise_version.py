"""Raises the version of the core and of all plugins by one: python scripts/raise_version.py."""

import re
from pathlib import Path

FILES = ("pyproject.toml", "rdzv_core/__init__.py", "plugins/*/pyproject.toml", "plugins/*/src/*/__init__.py")
VERSION = re.compile(r'(^version = "|^__version__ = "|"rdzv-core==)(\d+\.\d+\.\d+)', re.MULTILINE)


def raise_version(root: Path) -> None:
    """Write the next version wherever it stands, and begin its section in the changelog."""
    series, _, last = VERSION.findall((root / "pyproject.toml").read_text())[0][1].rpartition(".")
    version = f"{series}.{int(last) + 1}"
    for pattern in FILES:
        for path in root.glob(pattern):
            path.write_text(VERSION.sub(rf"\g<1>{version}", path.read_text()))
    changelog = root / "CHANGELOG.md"
    changelog.write_text(changelog.read_text().replace("\n## ", f"\n## {version}\n\n## ", 1))


if __name__ == "__main__":
    raise_version(Path(__file__).parents[1])
