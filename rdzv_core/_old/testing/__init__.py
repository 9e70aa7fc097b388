"""The earlier name of ``rdzv_testing``. Each module here only forwards to it."""

from importlib.util import find_spec

if find_spec("rdzv_testing") is None:
    raise ModuleNotFoundError(
        "rdzv_core.testing needs the distribution rdzv-testing: install rdzv-core with the extra 'testing'.",
        name="rdzv_testing",
    )
