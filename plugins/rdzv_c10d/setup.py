"""Makes setuptools build in a temporary folder. pyproject.toml describes the distribution.

By default it builds in the clone. Two installs at once would then mix their files, an upgrade would ship
deleted modules, and a read-only clone would fail.
"""

import tempfile

from setuptools import setup

with tempfile.TemporaryDirectory() as folder:
    setup(options={"build": {"build_base": folder}, "egg_info": {"egg_base": folder}})
