"""The set-up takes its packages from where pip would, although uv installs them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from scripts import install


@pytest.mark.parametrize(
    ("listing", "variables"),
    [
        ("", {}),
        ("global.index-url='a'\ninstall.index-url='b'\ndownload.index-url='c'", {"UV_INDEX_URL": "b"}),
        (":env:.index-url='a'\ninstall.index-url='b'", {"UV_INDEX_URL": "a"}),
        (r"global.find-links='\n/a\n/b'", {"UV_FIND_LINKS": "/a,/b"}),
        (r"global.extra-index-url='a\nb'", {"UV_EXTRA_INDEX_URL": "a b"}),
        (":env:.disable-pip-version-check='1'", {}),
        ("global.proxy='a'", None),
        (":env:.no-index='1'", None),
    ],
)
def test_uv_gets_all_settings_of_pip_or_is_not_used(listing, variables):
    assert install.translate(install.read_settings(listing)) == variables


def write_mirror(folder: Path) -> Path:
    """Write an index with the one package ``ours``, and return the folder of its wheel."""
    name = "ours-1-py3-none-any.whl"
    wheels = folder / "ours"
    wheels.mkdir(parents=True)
    (wheels / "index.html").write_text(f'<a href="{name}">{name}</a>')
    with ZipFile(wheels / name, "w") as wheel:
        wheel.writestr("ours-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: ours\nVersion: 1\n")
        wheel.writestr("ours-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("ours-1.dist-info/RECORD", "")
    return wheels


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_a_package_comes_from_pips_mirror_or_folder(tmp_path: Path, installer: str):
    wheels = write_mirror(tmp_path / "mirror")
    source = {
        "uv": {"PIP_INDEX_URL": wheels.parent.as_uri(), "UV_DEFAULT_INDEX": "http://127.0.0.1:9"},
        "pip": {"PIP_FIND_LINKS": wheels.as_uri(), "PIP_NO_INDEX": "1"},
    }[installer]
    environment = {"HOME": str(tmp_path), "PIP_CONFIG_FILE": os.devnull, **source}

    command = [sys.executable, install.__file__, "--target", tmp_path / "target", "ours"]
    subprocess.run(command, env=environment, check=True)

    assert (tmp_path / "target/ours-1.dist-info/INSTALLER").read_text().strip() == installer
