"""The memory that is left within the limits of cgroups."""

from __future__ import annotations

from pathlib import Path

import pytest

from rdzv_core.kit.limits import available_in_cgroup, available_memory


def v2(limit: int | str, used: int, cache: int = 0) -> dict[str, object]:
    return {"max": limit, "current": used, "stat": f"shmem 7\ninactive_file {cache}"}


def v1(limit: int, used: int, cache: int = 0) -> dict[str, object]:
    return {"limit_in_bytes": limit, "usage_in_bytes": used, "stat": f"active_file 0\ntotal_active_file {cache}"}


@pytest.mark.parametrize(
    ("cgroup", "groups", "available"),
    [
        pytest.param("0::/", {"": v2("max", 5)}, 1024, id="no limit"),
        pytest.param("4:memory:/", {"memory": v1(9223372036854771712, 5)}, 1024, id="no limit on v1"),
        pytest.param("0::/", {"": v2(900, 800)}, 100, id="a container"),
        pytest.param("0::/", {"": v2(900, 900, cache=600)}, 600, id="full of cached files"),
        pytest.param("0::/job/step", {"job": v2(500, 300), "job/step": v2(900, 1)}, 200, id="nested"),
        pytest.param("4:memory:/job/step\n0::/", {"memory/job": v1(500, 300, cache=50)}, 250, id="v1"),
        pytest.param("4:memory:/docker/abc", {"memory": v1(500, 600)}, 0, id="a container on v1"),
    ],
)
def test_available_memory_respects_cgroup_limits(tmp_path: Path, cgroup: str, groups: dict, available: int):
    files = {"proc/meminfo": "MemTotal: 9 kB\nMemAvailable:  1 kB", "proc/self/cgroup": cgroup}
    files |= {f"sys/fs/cgroup/{group}/memory.{name}": text for group in groups for name, text in groups[group].items()}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert available_memory(str(tmp_path)) == available
    assert available_in_cgroup(str(tmp_path)) == (None if available == 1024 else available)
