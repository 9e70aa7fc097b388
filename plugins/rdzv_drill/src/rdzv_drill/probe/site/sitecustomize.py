"""Each Python of a drilled job imports this module before it runs its program."""

import os
import sys


def _load_probe(folder: str) -> None:
    """Load it by its path: the job may run in another environment, which has no rdzv-drill."""
    from importlib.util import module_from_spec, spec_from_file_location

    spec = spec_from_file_location("rdzv_drill_probe", os.path.join(folder, "__init__.py"))
    if spec and spec.loader and spec.name not in sys.modules:
        probe = module_from_spec(spec)
        sys.modules[spec.name] = probe
        spec.loader.exec_module(probe)
        probe.install()


_site_folder = os.path.dirname(__file__)
sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != _site_folder]
if sys.version_info >= (3, 10):  # noqa: UP036 - a job may also call an older Python
    _load_probe(os.path.dirname(_site_folder))
del sys.modules[__name__]
__import__(__name__)  # the one that this file hides; Python ignores the error if there is none
