"""The README, the first job and the task pages: their commands run as printed, and print what the pages show."""

from __future__ import annotations

import os
import re

import pytest
from rdzv_redis import RedisServer

from tests.docs.guides.reader import blocks

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600)]


@pytest.mark.parametrize("page", ["preemption", "hangs", "bad-hosts", "faster-restarts"])
def test_a_task_page(reader, page):
    reader.follow(f"docs/{page}.md")


def test_the_first_job_survives_its_kill_with_the_same_model(reader):
    """Only the script's sleep differs from the page: it ends when the node is back, so that no test takes 5 minutes."""
    page, script = "docs/first-job.md", reader.folder / "train.py"
    reader.follow(page, "The script")
    script.write_text(script.read_text().replace("sleep(0.2)", "sleep(0 if os.path.exists('hurry') else 0.2)"))
    for heading in ("Start two nodes", "Kill a node", "Bring it back", "Read the history"):
        reader.follow(page, heading)
    (reader.folder / "hurry").touch()
    reader.follow(page, "Check the result")
    reader.play("Terminal 2", "$ wait $!; echo $?\n0")

    disturbed, undisturbed = (
        float(re.findall(r"final loss (\S+)", "\n".join(reader.terminal(name).lines()))[-1])
        for name in ("Terminal 1", "Terminal 2")
    )
    assert disturbed == pytest.approx(undisturbed, abs=2e-5)


def commands_of_the_readme() -> list[str]:
    text = "".join(block.text for block in blocks("README.md"))
    return re.findall(r"^\$ (torchrun .*)", text.replace("\\\n", ""), flags=re.MULTILINE)


def test_a_spare_takes_the_place_of_the_node_that_the_readme_kills(reader):
    command = commands_of_the_readme()[0].replace("/shared", str(reader.folder))
    (reader.folder / "train.py").write_text("import os, time\nos.write(1, b'trains\\n')\ntime.sleep(600)")
    for number, line in enumerate(["... waits for 1 more node ...", "trains", "... is a spare ..."], 1):
        reader.play(f"node {number}", f"$ PET_LOCAL_ADDR=127.0.0.{number} {command} &\n{line}")
    reader.play("node 2", "$ kill -9 $! $(pgrep -P $!)")

    (log,) = [block.text for block in blocks("README.md") if block.language == "text"]
    reader.play("node 1", log)
    reader.read("node 3", "trains")


def test_the_variables_of_the_readme_end_a_hang_on_one_node(reader):
    """With the script of the page on hangs, fewer workers, and a shorter timeout."""
    (reader.folder / "train.py").write_text(blocks("docs/hangs.md", "Try it")[0].text)
    (block,) = blocks("README.md", "2. Protect one node")
    _install, typed = block.text.split("\n", 1)
    reader.play("node", typed.replace("=5m", "=5s").replace("=8", "=2") + "finished")


def test_the_readme_meets_on_redis(reader):
    (reader.folder / "train.py").write_text("import os\nopen(f'rank-{os.environ[\"RANK\"]}', 'w').close()")
    with RedisServer() as server:
        command = commands_of_the_readme()[1].replace("redis.example:6379", server.endpoint)
        reader.play("nodes", f"$ {command} & {command} && wait $!; echo status=$?\nstatus=0")
    assert set(os.listdir(reader.folder)) == {"train.py", *(f"rank-{rank}" for rank in range(16))}
