"""Each flag of ``rdzv dashboard`` and ``rdzv timeline`` arrives where it is used. No test here listens."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import pytest

from rdzv_core.command import main
from rdzv_core.events import JoinVetoed
from rdzv_core.runs import open_run
from tests.plugin_wiring import check_flag, check_table, first_call, flags_of, printed
from tests.wiring import Row

STORE, RUN = "--endpoint=./store", "run=job-7"


def opened(line):
    """The parameters of the first handler that the command asks for."""
    return first_call("rdzv_core.registry.rendezvous_handler_registry.create_handler", main, line).args[0]


def listens_at(line):
    return first_call("socketserver.ThreadingTCPServer.__init__", main, line).args[0]


def also_listens_at(line):
    with (
        mock.patch("rdzv_dashboard.server.Dashboard"),
        mock.patch("socketserver.ThreadingTCPServer.__init__", side_effect=OSError) as listen,
    ):
        main(line)
    return [call.args[0] for call in listen.call_args_list]


def picture_goes_to(line):
    if "<svg" in printed(main, line):
        return ["standard output"]
    return [path.name for path in Path().glob("*.svg") if "<svg" in path.read_text(encoding="utf-8")]


FLAGS = {
    "dashboard": [
        Row(STORE, lambda line: opened(line).endpoint, "./store", given="--backend=folder"),
        Row("--backend=mine", lambda line: opened(line).backend, "mine", given=STORE),
        Row("--port=7001", listens_at, ("127.0.0.1", 7001), given=STORE),
        Row("--metrics-address=[::1]:7002", also_listens_at, [("::1", 7002)], given=STORE),
    ],
    "timeline": [
        Row(STORE, lambda line: opened(line).endpoint, "./store", given=f"--backend=folder {RUN}"),
        Row("--backend=mine", lambda line: opened(line).backend, "mine", given=f"{STORE} {RUN}"),
        Row(RUN, lambda line: opened(line).run_id, "job-7", given=STORE),
        Row(RUN, lambda line: "job-7" in printed(main, line), True, given=STORE),
        Row("--output=picture.svg", picture_goes_to, ["picture.svg"], given=f"{STORE} {RUN}"),
    ],
}


@pytest.fixture
def _store(monkeypatch, tmp_path):
    """A folder with the history of one run."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "60")
    monkeypatch.setattr("rdzv_dashboard.store.PATIENCE", 60)
    event = JoinVetoed(run_id="job-7", node_id="node", backend="folder", addr="gpu-1", reason="it is unhealthy")
    with open_run("./store", "job-7") as handler:
        handler.backend.remember(json.dumps(event.to_dict()).encode(), 600.0)


@pytest.mark.usefixtures("_store")
@pytest.mark.parametrize(("command", "row"), [(command, row) for command in FLAGS for row in FLAGS[command]], ids=str)
def test_flag_reaches_the_code_that_uses_it(command, row):
    check_flag(row, lambda line: [command, *line])


@pytest.mark.parametrize("command", FLAGS)
def test_each_flag_has_a_row(command):
    check_table(FLAGS[command], flags_of(main, command), __file__)
