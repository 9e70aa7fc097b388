"""The modules of the core that anybody may import. Of each, the names in ``__all__`` are public."""

from __future__ import annotations

import ast
from pathlib import Path

CORE = Path(__file__).parents[2] / "rdzv_core"
FILES = {
    ".".join(path.relative_to(CORE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in sorted(CORE.rglob("*.py"))
}
"""Each module of the core, by its name."""

CONTRACT = ("text", "errors", "endpoint", "options", "events", "backend", "api", "discovery", "hooks", "registry")
_FOR_USERS = ("command", "command.doctor", "runs", "torchrun.entry", "worker", "worker.huggingface", "worker.lightning")
MODULES = (
    "rdzv_core",
    *sorted(f"rdzv_core.{name}" for name in (*CONTRACT, *_FOR_USERS)),
    *(name for name in FILES if name.rpartition(".")[0] == "rdzv_core.kit"),
)


def _read_all(module: str) -> list[str]:
    """Read ``__all__`` without an import, which may need torch or a trainer."""
    for statement in ast.parse(FILES[module].read_text()).body:
        if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "__all__":
            return sorted(ast.literal_eval(statement.value))
    raise AssertionError(f"{module} is public, and has no __all__")


NAMES = {module: _read_all(module) for module in MODULES}
