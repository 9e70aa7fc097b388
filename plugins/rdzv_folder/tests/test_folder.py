"""What the laws do not cover: rights, errors, clocks, costs and clean-up."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from rdzv_folder import access, cells, files, mounts, watching
from rdzv_folder.backend import FolderBackend
from rdzv_folder.names import MOST_STAMPS, Head, run_name
from rdzv_folder.options import read_endpoint
from rdzv_folder.sweeping import ABANDONED, sweep, sweep_after_end, sweep_neighbours
from rdzv_testing.suite import Waiting, eventually

from rdzv_core import RendezvousConnectionError, RendezvousParameters, RendezvousStateError, get_rendezvous_handler
from rdzv_core.command import main
from rdzv_core.kit.key_value import REGISTER
from rdzv_core.registry import rendezvous_handler_registry

LONG = 600.0
DAYS = 2 * 86400


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "shared rdzv"


@pytest.fixture
def client(folder):
    with ExitStack() as stack:
        yield lambda run="job", timeout=60: stack.enter_context(closing(FolderBackend(str(folder), run, timeout)))


@pytest.fixture
def mount(folder, tmp_path, monkeypatch):
    """Lets the table of mounts say something about the folder."""

    def declare(kind, options="rw", source="server"):
        point = str(folder).replace(" ", r"\040")
        mounts.MOUNTS.write_text(f"{source} {point} {kind} {options} 0 0\n/dev/a / ext4 rw 0 0\n")

    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    return declare


@pytest.fixture
def clock(monkeypatch):
    """The monotonic clock by which keys expire. It stands still. The time of day is wrong by ``ahead``."""
    clock = SimpleNamespace(now=0.0, ahead=0, monotonic=lambda: clock.now, sleep=time.sleep)
    clock.time = lambda: time.time() + clock.ahead
    clock.time_ns = lambda: time.time_ns() + clock.ahead * 10**9
    for module in (cells, files, watching):
        monkeypatch.setattr(module, "time", clock)
    return clock


def settle(backend):
    backend._access.get().await_cleaning(60)


def set_stamps_back(folder, seconds):
    for path in folder.rglob("*"):
        os.utime(path, (time.time() - seconds,) * 2)


def make_older(folder, seconds):
    """As if all was written so much earlier."""
    for path in [*folder.glob("*/*/*/v1.*")]:
        head = Head.parse(path.name)
        path.rename(path.with_name(str(replace(head, version=head.version - seconds * 10**9))))
    set_stamps_back(folder, seconds)


def snapshot(folder):
    return {path: path.stat().st_mtime_ns for path in [folder, *folder.rglob("*")]}


def alive(backend):
    return [entry.node_id for entry in backend.roster().records]


def no_space(_):
    raise OSError(errno.ENOSPC, "")


def replace_once(monkeypatch, name, instead):
    """The next call of ``os.NAME`` goes to ``instead``, which gets a function that makes the real call."""
    real = getattr(os, name)

    def once(*arguments):
        monkeypatch.setattr(os, name, real)
        return instead(lambda: real(*arguments))

    monkeypatch.setattr(os, name, once)


# --- paths and rights


@pytest.mark.parametrize("typed", ["/tmp/a b", ' "/tmp/a b/"\r\n', "folder:///tmp/a b", "~/a b", "./tmp/a b"])
def test_ways_to_name_the_folder(typed, monkeypatch):
    monkeypatch.setenv("HOME", "/tmp")
    monkeypatch.chdir("/")
    assert read_endpoint(typed) == "/tmp/a b"


@pytest.mark.parametrize("typed", ["", "node1:29400", "folder://host/a", "s3://bucket", "/a/$USER", "/a\0b"])
def test_an_endpoint_that_is_no_path_is_refused(typed):
    with pytest.raises(ValueError, match="The endpoint"):
        read_endpoint(typed)


@pytest.mark.parametrize(
    "typed", ["{}", "file://{}", "FILE://{}", "~/shared rdzv", "./shared rdzv", "../{.parent.name}/shared rdzv"]
)
def test_the_command_takes_a_path(client, folder, monkeypatch, capsys, typed):
    monkeypatch.setenv("HOME", str(folder.parent))
    monkeypatch.chdir(folder.parent)
    client().set_state(b"state")
    assert main(["list", "--json", "--endpoint", typed.format(folder)]) == 0
    assert [row["run"] for row in json.loads(capsys.readouterr().out)] == ["job"]


def test_a_backend_with_the_name_file_keeps_its_urls(monkeypatch, capsys):
    def refuse(params):
        raise ValueError("the other backend")

    monkeypatch.setitem(rendezvous_handler_registry._creators, "file", refuse)
    assert main(["list", "--endpoint=file:///shared"]) == 1
    assert "the other backend" in capsys.readouterr().err


def test_the_name_of_a_run_is_part_of_the_format():
    assert run_name("abc") == "abc.ba7816bf8f01cfea414140de"


def test_no_run_id_leads_outside(client, folder):
    runs = ("..", "../out", f"{folder.parent}/out", "x" * 4096, "日本\n")
    for run in runs:
        client(run).set_state(b"state")
    assert [*folder.parent.iterdir()] == [folder]
    assert client().runs() == runs


def test_a_link_in_the_place_of_a_run_is_refused(client, folder):
    folder.mkdir()
    (folder / run_name("job")).symlink_to(folder.parent)
    with pytest.raises(RendezvousConnectionError, match="symbolic link"):
        client().set_state(b"state")


def test_a_run_that_another_user_has_prepared_in_a_public_folder_is_refused(client, folder, monkeypatch):
    (run := folder / run_name("job")).mkdir(parents=True)
    folder.chmod(0o1777)
    run.chmod(0o777)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(RendezvousConnectionError, match="belongs to another user"):
        client().get_state()


@pytest.mark.parametrize(
    ("mode", "expected"), [(0o1777, {0o700, 0o600}), (0o2775, {0o2770, 0o660}), (0o2750, {0o2750, 0o640})]
)
def test_files_are_private_unless_the_folder_belongs_to_a_group(client, folder, mode, expected):
    folder.mkdir()
    folder.chmod(mode)
    client().set_state(b"state")
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.rglob("*")} == expected


@pytest.mark.parametrize(
    ("parent", "umask", "expected"),
    [
        (0o2775, 0o002, 0o770),
        (0o2775, 0o022, 0o750),
        (0o2775, 0o077, 0o700),
        *((parent, 0o002, 0o700) for parent in (0o775, 0o2755, 0o3775, 0o1777)),
    ],
)
def test_a_new_folder_is_private_unless_its_parent_belongs_to_a_team(client, folder, request, parent, umask, expected):
    folder.parent.chmod(parent)
    request.addfinalizer(partial(os.umask, os.umask(umask)))
    client().set_state(b"state")
    assert {path.stat().st_mode & 0o777 for path in (folder, folder / run_name("job"))} == {expected}


@pytest.mark.slow
@pytest.mark.needs_root
def test_a_colleague_uses_the_folder_or_learns_what_helps():
    program = """if True:
        import os, sys
        from rdzv_folder.backend import FolderBackend
        team = sys.argv[1]

        def write(user, umask, folder, run):
            os.seteuid(0), os.setgroups([]), os.setegid(5000), os.seteuid(user), os.umask(umask)
            try:
                print(FolderBackend(f"{team}/{folder}", run, 60).set_state(b"state")[2])
            except Exception as error:
                print(error.permanent, error)

        write(0, 0o077, "imports", "a")  # other users may not be able to read this Python
        for umask, folder in ((0o002, "open"), (0o022, "closed")):
            write(5001, umask, folder, "a")
            write(5002, umask, folder, "b")
        os.seteuid(0), os.system(f"chmod g+rwxs {team}/closed")
        write(5002, 0o022, "closed", "b")
        os.seteuid(0), os.system(f"chmod g-rwx {team}/closed/a.*")
        write(5002, 0o022, "closed", "a")
    """
    with tempfile.TemporaryDirectory() as team:  # other users cannot enter tmp_path
        os.chown(team, 0, 5000)
        os.chmod(team, 0o2775)
        said = subprocess.check_output([sys.executable, "-c", program, team], text=True, timeout=60).splitlines()
    *allowed, kept_out, after_chmod, same_id = said
    assert [*allowed, after_chmod] == ["True"] * 5
    assert re.match(rf"True .* {team}/closed belongs to the user \w+\. .*`chmod g\+rwxs {team}/closed`", kept_out)
    assert re.match(rf"True .*/{run_name('a')} belongs to the user \w+\. Use another run id", same_id)


@pytest.mark.slow
@pytest.mark.needs_root
def test_root_does_not_write_what_the_owner_of_a_run_cannot_read(client, folder):
    token = client().set_state(b"state")[1]
    os.chown(folder / run_name("job"), 4711, 4711)
    before = {*folder.rglob("*")}
    with pytest.raises(RendezvousConnectionError, match="Run this as that user") as raised:
        client().set_state(b"drained", token)
    assert raised.value.permanent
    assert {*folder.rglob("*")} == before
    folder.chmod(0o2770)
    assert client().set_state(b"drained", token)[2]


@pytest.mark.slow
@pytest.mark.needs_root
def test_a_leader_does_not_sweep_the_runs_of_other_users(client, folder):
    """Their links could lead to our files."""
    client("theirs").set_state(b"state")
    os.chown(folder / run_name("theirs"), 4711, 4711)
    make_older(folder, DAYS)
    (leader := client()).announce("n1", 1, b"", LONG)
    settle(leader)
    assert (folder / run_name("theirs")).exists()


# --- stray files


def litter(folder, *names):
    for path in [folder, *filter(Path.is_dir, folder.rglob("*"))]:
        for name in names:
            (path / name).touch()


def test_stray_files_in_each_folder_harm_no_run(client, folder, clock):
    leader, heir = client(), client()
    leader.announce("leader", 1, b"", 15)
    leader.set_state(b"state")
    settle(leader)
    heir.announce("heir", 1, b"", LONG)
    assert alive(heir) == ["leader", "heir"]

    litter(folder, ".DS_Store", "Thumbs.db", "notes", "node.txt", "run.log")
    assert client().runs() == ("job",)

    clock.now = 16
    assert heir.keep_alive("heir", 1, LONG).leads
    assert (alive(heir), heir.count()) == (["heir"], 1)

    heir.withdraw("heir", 2, LONG)
    heir.forget()
    assert client().runs() == ()


def test_files_behind_a_link_are_no_strays(client, folder, tmp_path):
    (home := tmp_path / "home").mkdir()
    (home / "thesis").touch()
    (group := folder / run_name("job") / "run").mkdir(parents=True)
    (group / "run.register").symlink_to(home)
    client().runs()
    client().forget()
    assert (home / "thesis").exists()


def test_a_head_of_a_later_format_is_left_alone(client, folder):
    (cell := folder / run_name("job") / "run" / "run.register").mkdir(parents=True)
    (cell / "v2.1").touch()
    with pytest.raises(RendezvousConnectionError, match="a later rdzv-folder"):
        client().get_state()


def test_a_damaged_key_does_not_stop_a_sweep(client, folder):
    for number in range(10):
        client().publish(f"g{number}", [b"page"], LONG)
        (folder / run_name("job") / "page" / f"page.x{number}" / "v2.1").mkdir(parents=True)
    make_older(folder, DAYS)
    (leader := client()).announce("n1", 1, b"", LONG)
    settle(leader)
    assert not [*folder.glob("*/page/*/value")]


# --- folders that are deleted or copied


@pytest.fixture
def output(tmp_path):
    """A running node, and the parent of its folder."""
    (out := tmp_path / "out").mkdir()
    with closing(FolderBackend(str(out / "rdzv"), "job", 60)) as node:
        node.announce("n1", 1, b"", LONG)
        node.set_state(b"state")
        settle(node)
        yield node, out


def test_a_node_makes_its_folder_again_when_the_parent_is_back(output):
    node, out = output

    shutil.rmtree(out)
    with pytest.raises(RendezvousConnectionError, match=f"run `mkdir -p {out}/rdzv`") as raised:
        node.announce("n1", 2, b"", LONG)
    assert not raised.value.permanent
    assert not out.exists()

    out.mkdir()
    assert (node.get_state(), node.keep_alive("n1", 1, LONG).known) == (None, False)
    assert node.announce("n1", 2, b"", LONG).leads
    assert node.set_state(b"restored")[2]
    assert node.runs() == ("job",)


def test_a_node_makes_no_folder_on_the_disk_below_a_mount_that_is_gone(output, monkeypatch):
    node, out = output
    shutil.rmtree(out / "rdzv")
    real = os.stat
    monkeypatch.setattr(os, "stat", lambda path, **more: real("/proc" if path == str(out) else path, **more))
    for call in (node.get_state, lambda: node.write_value("key", b"", LONG, 0)):
        with pytest.raises(RendezvousConnectionError, match="unmounted") as raised:
            call()
        assert not raised.value.permanent
    assert not [*out.iterdir()]


@pytest.fixture
def copied_twice(folder, tmp_path):
    """``folder`` is the copy. Each key there has two heads."""
    with closing(FolderBackend(str(tmp_path / "original"), "job", 60)) as node:
        token = None
        for seq, state in enumerate((b"older", b"newer")):
            node.announce("n1", seq, state, LONG)
            token = node.set_state(state, token)[1]
            settle(node)
            shutil.copytree(node.folder, folder, dirs_exist_ok=True)
    assert len([*folder.glob("*/run/run.register/*")]) == 2


def test_a_look_at_a_copy_with_two_heads_shows_the_newer_and_leaves_both(client, folder, copied_twice):
    before = snapshot(folder)
    assert (client().runs(), client().get_state()[0]) == (("job",), b"newer")
    assert snapshot(folder) == before


def test_a_job_goes_on_in_a_copy_with_two_heads_and_the_older_never_returns(client, folder, clock, copied_twice):
    node = client()
    node.announce("n2", 1, b"", 2 * LONG)
    assert node.roster().records[0].record == b"newer"

    clock.now = LONG
    assert node.keep_alive("n2", 1, LONG).leads
    assert alive(node) == alive(client()) == ["n2"]
    assert node.set_state(b"next", node.get_state()[1])[2]
    assert len([*folder.glob("*/run/run.register/*")]) == 1

    node.withdraw("n2", 2, LONG)
    node.forget()
    assert not [*folder.iterdir()]


def test_listings_that_show_both_names_of_a_rename_lose_no_write(client, monkeypatch):
    writer, other = client(), client()
    other.write_value("other", b"", LONG, 0)
    version = writer.write_value("key", b"old", LONG, 0)
    old = str(writer._access.get().cells.seen["key"].head)
    version = writer.write_value("key", b"new", LONG, version)
    real = files.Files.names
    with monkeypatch.context() as patch:
        patch.setattr(files.Files, "names", lambda self, path: [*real(self, path), old])
        assert other.read_value("key") == (b"new", version)
    assert writer.write_value("key", b"next", LONG, version)


# --- errors


@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        (("fuse.gcsfuse",), r"mounted bucket \(gcsfuse\)"),
        (("fuse", "rw", "mountpoint-s3"), "mounted bucket"),
        (("nfs4", "rw,nocto"), "nocto"),
        (("fuse.sshfs",), "with sshfs"),
        (("fuse", "rw", "sshfs#me@login:/home"), "with sshfs"),
    ],
)
def test_unsound_mounts_are_refused(client, mount, entry, cause):
    mount(*entry)
    with pytest.raises(RendezvousConnectionError, match=cause) as raised:
        client().get_state()
    assert raised.value.permanent


@pytest.mark.parametrize("name", ["team-training-data", "nfs"])
def test_a_bucket_on_gke_is_known_by_its_size(client, mount, monkeypatch, name):
    mount("fuse", source=name)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_blocks=2**33, f_files=2**50))
    with pytest.raises(RendezvousConnectionError, match=r"mounted bucket \(gcsfuse\)"):
        client().get_state()


@pytest.mark.parametrize(
    ("kind", "source", "warnings"),
    [
        ("fuse", "team-training-data", 1),
        ("lustre", "server", 1),
        ("fuse", "mfs#server:9421", 0),
        *((kind, "server", 0) for kind in ("xfs", "nfs4", "ceph", "cifs", "fuse.glusterfs", "fuse.juicefs")),
    ],
)
def test_a_node_warns_once_of_a_file_system_that_was_not_tested(client, mount, caplog, kind, source, warnings):
    mount(kind, source=source)
    node = client()
    assert node.announce("n1", 1, b"", LONG).leads
    assert node.keep_alive("n1", 1, LONG).leads
    assert alive(client()) == ["n1"]
    assert caplog.text.count("was not tested") == warnings
    assert sum("was not tested" in finding.advice for finding in node.examine(2)) == warnings


@pytest.mark.parametrize(
    ("kind", "options", "seconds"),
    [("nfs", {}, 3), ("ceph", {}, 10), ("fuse.ceph-fuse", {}, 10), ("ceph", {"read_timeout": 3}, 3)],
)
def test_cephfs_has_a_longer_timeout_from_the_first_call_on(folder, mount, monkeypatch, kind, options, seconds):
    mount(kind)
    waited = []

    def never_in_time(futures, timeout):
        waited.append(timeout)
        futures[0].result(60)
        return SimpleNamespace(done=set())

    monkeypatch.setattr(access, "wait", never_in_time)
    monkeypatch.setattr(access, "monotonic", lambda: 0)
    monkeypatch.setattr(access.Patience, "wait_for", lambda _, future, end: never_in_time([future], end).done)
    handler = get_rendezvous_handler(RendezvousParameters("folder", str(folder), "job", 1, 1, **options))
    with closing(handler.backend), pytest.raises(RendezvousConnectionError, match=f"no answer within {seconds} s"):
        handler.backend.get_state()
    assert sum(waited) == seconds


def test_a_full_disk_ends_a_join_but_not_a_running_job(client, monkeypatch):
    running = client()
    running.announce("n1", 1, b"", LONG)
    running.keep_alive("n1", 1, LONG)
    monkeypatch.setattr(os, "fsync", no_space)
    assert running.keep_alive("n1", 1, LONG).leads
    with pytest.raises(RendezvousConnectionError, match="the disk is full") as raised:
        client().announce("n2", 1, b"", LONG)
    assert raised.value.permanent


def test_a_leader_keeps_register_and_pages_on_a_full_disk(client, monkeypatch):
    leader = client()
    leader.announce("n1", 1, b"", LONG)
    token = leader.set_state(b"first")[1]
    leader.keep_alive("n1", 1, LONG, keep=LONG)
    leader.publish("g", [b"page"], LONG)
    leader.set_state(b"second", token)
    before = leader.read_value(REGISTER)[1]
    monkeypatch.setattr(os, "fsync", no_space)
    assert leader.keep_alive("n1", 1, LONG, keep=LONG, group="g").leads
    assert leader.read_value(REGISTER)[1] > before


def test_a_leader_that_failed_to_keep_the_register_tries_again_at_once(client, monkeypatch):
    leader = client()
    leader.announce("n1", 1, b"", LONG)
    leader.set_state(b"state")
    leader.keep_alive("n1", 1, LONG, keep=LONG)
    leader.publish("g", [b"page"], LONG)
    before, real = leader.read_value(REGISTER)[1], os.rename

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", lambda old, new: no_space(old) if REGISTER in old else real(old, new))
        with pytest.raises(RendezvousConnectionError):
            leader.keep_alive("n1", 1, LONG, keep=LONG, group="g")

    leader.keep_alive("n1", 1, LONG, keep=LONG, group="g")
    assert leader.read_value(REGISTER)[1] > before


def test_a_mount_that_hangs_neither_piles_threads_up_nor_keeps_the_process(folder):
    program = f"""
import os, threading
from rdzv_folder.backend import FolderBackend
os.open = lambda *_: threading.Event().wait()
backend = FolderBackend({str(folder)!r}, "job", 0.001)
for _ in range(30):
    try:
        backend.get_state()
    except Exception as error:
        print(error)
assert threading.active_count() <= 13
"""

    said = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)

    assert said.stdout.count("no answer within 0.001 s") == 30


@pytest.mark.parametrize("later", [1, MOST_STAMPS - 1, MOST_STAMPS])
def test_a_rename_that_worked_is_never_called_a_lost_race(client, monkeypatch, later):
    writer, other = client(), client()
    version = writer.write_value("key", b"old", LONG, 0)

    def repeat(rename):
        rename()
        for _ in range(later):
            other.write_value("key", b"new", LONG, other.read_value("key")[1])
        rename()

    replace_once(monkeypatch, "rename", repeat)
    if later < MOST_STAMPS:
        assert writer.write_value("key", b"new", LONG, version)
    else:
        with pytest.raises(RendezvousConnectionError, match="overtaken") as raised:
            writer.write_value("key", b"new", LONG, version)
        assert raised.value.maybe_applied


def test_a_writer_that_pauses_blocks_nobody_and_is_seen_afterwards(client, monkeypatch):
    writer, reader = client(), client()
    writer.announce("n1", 1, b"old", LONG, lead=False)

    paused, goes_on = threading.Event(), threading.Event()
    replace_once(monkeypatch, "rename", lambda rename: (paused.set(), goes_on.wait(60), rename()))
    writing = Waiting(lambda: writer.announce("n1", 2, b"new", LONG, lead=False))
    assert paused.wait(60)

    assert reader.announce("n2", 1, b"", LONG).leads
    settle(reader)  # a new leader sweeps
    assert reader.roster().records[0].record == b"old"

    goes_on.set()
    assert writing.result().known
    assert reader.roster().records[0].record == b"new"


def test_a_value_that_is_swept_while_it_is_written_has_lost_the_race(client, folder, monkeypatch):
    backend = client()
    version = backend.write_value("key", b"old", LONG, 0)
    replace_once(monkeypatch, "mkdir", lambda mkdir: None)
    assert backend.write_value("key", b"new", LONG, version) is None


@pytest.mark.parametrize("step", ["listdir", "rename", "unlink"])
def test_a_first_writer_that_goes_on_during_a_sweep_wins_only_with_its_value(client, clock, monkeypatch, step):
    writer, sweeper = client()._access.get().cells, client()._access.get().cells
    writer.files.is_writer = sweeper.files.is_writer = True
    value = writer.store("key", 0, "job", b"first")
    sweep(sweeper)
    clock.now = ABANDONED
    real, won = getattr(os, step), []

    def go_on(path, *rest):
        if not won and "@" in (os.readlink(f"/proc/self/fd/{path}") if isinstance(path, int) else path):
            won.append(None)
            with suppress(OSError):
                won.append(writer.swap("key", None, value, b"first", LONG))
        return real(path, *rest)

    monkeypatch.setattr(os, step, go_on)
    sweep(sweeper)
    assert won
    assert client().read_value("key") == ((b"first", won[-1].version) if won[-1] else (None, 0))


def test_a_value_that_somebody_deleted_is_stored_again(client, folder):
    writer = client()
    writer.announce("n1", 1, b"", LONG, lead=False)
    writer.keep_alive("n1", 1, LONG, lead=False)
    settle(writer)
    next(folder.rglob("value")).unlink()
    assert alive(client()) == []
    assert writer.keep_alive("n1", 1, LONG).known
    assert alive(client()) == ["n1"]


@pytest.mark.needs_torch
def test_a_node_that_waits_alone_names_the_local_disk(folder, mount, caplog):
    mount("xfs")
    handler = get_rendezvous_handler(RendezvousParameters("folder", str(folder), "job", 2, 2, "127.0.0.1"))
    try:
        Waiting(handler.next_rendezvous)
        eventually("the warning", lambda: "(xfs). It is not shared" in caplog.text)
    finally:
        handler.shutdown()


def test_the_command_explains_a_mistyped_folder(tmp_path, capsys):
    assert main(["show", "job", f"--endpoint={tmp_path}"]) == 1
    assert "does not exist" not in capsys.readouterr().out
    assert main(["show", "job", f"--endpoint={tmp_path}/typo"]) == 1
    assert "does not exist" in capsys.readouterr().out
    assert main(["show", "job", "--endpoint=folder://shared/rdzv"]) == 1
    assert "third slash" in capsys.readouterr().err


def test_the_doctor_names_the_cause_and_leaves_nothing(folder, mount, capsys):
    mount("xfs")
    doctor = ["doctor", "--local-addr=127.0.0.1", "--endpoint"]
    assert main([*doctor, f"folder://{folder}/deeper"]) == 1
    assert f"{folder} does not exist" in capsys.readouterr().out
    assert main([*doctor, f"folder://{folder}"]) == 0
    assert "It is not shared" in capsys.readouterr().out
    assert not [*folder.iterdir()]


@pytest.mark.parametrize("damage", ["later format", "loop of links"])
def test_one_bad_run_does_not_end_the_list(client, folder, capsys, damage):
    """``bad`` has one damaged key. ``worse`` has no other, so its id is unknown."""
    for run in ("bad", "good"):
        (node := client(run)).announce("n1", 1, b"", LONG)
        settle(node)

    for run in ("bad", "worse"):
        (group := folder / run_name(run) / "run").mkdir(parents=True, exist_ok=True)
        if damage == "loop of links":
            (group / REGISTER).symlink_to(REGISTER)
        else:
            (group / REGISTER / "v2.1").mkdir(parents=True)

    assert main(["list", "--json", f"--endpoint=folder://{folder}"]) == 0
    bad, good = json.loads(capsys.readouterr().out)

    assert (bad["run"], bad["state"], good["run"]) == ("bad", "unreadable", "good")
    assert "Cannot use the folder" in bad["sentence"]
    assert good["state"] != "unreadable"


def test_a_value_with_a_wrong_run_id_adds_no_run_to_the_list(client, folder):
    client().set_state(b"state")
    next(folder.rglob("value")).write_bytes(b'""\n')
    assert client().runs() == ()


def test_a_folder_that_goes_during_the_list_ends_it(client, folder, capsys, monkeypatch):
    client().set_state(b"state")

    def unmount(backend):
        shutil.rmtree(folder)
        raise RendezvousConnectionError("It does not answer.")

    monkeypatch.setattr(FolderBackend, "get_state", unmount)
    assert main(["list", f"--endpoint=folder://{folder}"]) == 1
    assert "does not exist" in capsys.readouterr().err


def test_a_misspelt_folder_is_no_empty_list(client):
    with pytest.raises(RendezvousConnectionError, match="does not exist"):
        client().runs()


# --- clocks


@pytest.mark.parametrize(("kind", "age", "expected"), [("nfs", 70, []), ("lustre", 290, ["n1"]), ("lustre", 370, [])])
def test_a_new_reader_trusts_time_stamps_as_far_as_the_file_system_has_one_clock(
    client, folder, mount, kind, age, expected
):
    mount(kind)
    client().announce("n1", 1, b"", 60, lead=False)
    make_older(folder, age)
    assert alive(client()) == expected


@pytest.mark.parametrize("kind", ["ext4", "nfs", "fuse.seaweedfs"])
def test_old_time_stamps_take_nothing_from_a_live_run(client, folder, mount, kind):
    mount(kind)
    (leader := client()).announce("n1", 1, b"", LONG)
    token = leader.set_state(b"state")[1]
    settle(leader)
    set_stamps_back(folder, DAYS)
    assert (alive(client()), client().runs()) == (["n1"], ("job",))
    (neighbour := client("other")).announce("n1", 1, b"", LONG)
    settle(neighbour)
    assert not (newcomer := client()).announce("n2", 1, b"", LONG).leads
    assert (alive(newcomer), newcomer.get_state()) == (["n1", "n2"], (b"state", token))


@pytest.mark.parametrize("ahead", [3600, DAYS, -DAYS])
@pytest.mark.parametrize("first_write", ["announce", "set_state", "forget"])
def test_a_writer_with_a_wrong_clock_takes_no_node_for_dead(client, mount, clock, ahead, first_write):
    mount("nfs")
    (leader := client()).announce("n1", 1, b"", LONG)
    token = leader.set_state(b"state")[1]
    settle(leader)

    clock.ahead = ahead
    wrong = client()
    wrong.get_state(), wrong.roster()  # what it believes before its first write must not count afterwards

    if first_write == "announce":
        assert not wrong.announce("n2", 1, b"", LONG).leads
    elif first_write == "set_state":
        assert wrong.set_state(b"second round 1") == (b"state", token, False)
    else:
        with pytest.raises(RendezvousStateError, match="1 of its nodes are alive"):
            wrong.forget()

    assert ("n1" in alive(wrong), wrong.get_state()) == (True, (b"state", token))


def test_a_key_that_only_looks_expired_is_deleted_when_it_was_watched_for_its_ttl(client, folder, clock):
    client().announce("dead", 1, b"", 15, lead=False)
    make_older(folder, 3600)
    (head,) = folder.glob("*/node/*/v1.*")
    (heir := client()).announce("heir", 1, b"", LONG)
    settle(heir)
    for clock.now in (0, 14, 15):
        assert alive(heir) == ["heir"]
        assert head.exists() == (clock.now < 15)


def test_a_neighbour_leaves_a_run_alone_that_ended_hours_ago_and_its_id_is_free(client, folder):
    (ended := client()).announce("dead", 1, b"", 15)
    ended.set_state(b"closed")
    settle(ended)
    make_older(folder, 20 * 3600)
    before = {*folder.rglob("*")}

    (neighbour := client("other")).announce("n1", 1, b"", LONG)
    settle(neighbour)
    assert before < {*folder.rglob("*")}
    assert client().runs() == ("other",)

    assert (successor := client()).announce("heir", 1, b"", LONG).leads
    assert successor.set_state(b"new")[2]
    assert (alive(client()), client().get_state()[0]) == (["heir"], b"new")


def test_an_unfinished_first_write_is_watched_before_it_is_deleted(client, folder, clock):
    (draft := folder / run_name("killed") / "node" / "node.x00@0-00000000" / "cell" / "head").mkdir(parents=True)
    set_stamps_back(folder, DAYS)
    (leader := client()).announce("n1", 1, b"", LONG)
    settle(leader)
    assert draft.exists()
    clock.now = ABANDONED
    sweep_neighbours(leader._access.get().cells)
    assert not (folder / run_name("killed")).exists()


@pytest.mark.parametrize("kind", ["ext4", "nfs", "lustre"])
def test_commands_that_look_change_nothing(client, folder, mount, kind):
    mount(kind)
    (writer := client()).announce("n1", 1, b"", 15)
    writer.set_state(b"state")
    writer.remember(b"entry", 15)
    settle(writer)
    (folder / run_name("job") / "node" / "node.x00").mkdir()
    litter(folder, ".DS_Store")
    make_older(folder, DAYS)
    before = snapshot(folder)

    for words, status in ((["list", "--all"], 0), (["show", "job"], 1), (["history", "job"], 1)):
        assert main([*words, f"--endpoint=folder://{folder}"]) == status

    assert snapshot(folder) == before


def test_a_client_that_watches_sees_a_node_die_and_deletes_nothing(client, folder, clock):
    client().announce("n1", 1, b"", LONG, lead=False)
    watcher, before = client(), snapshot(folder)
    assert alive(watcher) == ["n1"]
    clock.now = LONG
    assert (alive(watcher), snapshot(folder)) == ([], before)


def test_the_record_of_a_silent_leader_ends_with_its_lease(client, mount, clock):
    mount("lustre")
    leader, heir = client(), client()
    leader.announce("leader", 1, b"", 15)
    settle(leader)
    heir.announce("heir", 1, b"", LONG)
    clock.now = 15
    assert heir.keep_alive("heir", 1, LONG).leads
    assert alive(heir) == ["heir"]


# --- costs


def test_a_poll_is_one_listing_for_any_number_of_nodes(client, folder, clock, monkeypatch):
    writer, reader = client(), client()
    for number in range(20):
        writer.announce(f"n{number}", 1, b"", LONG, lead=False)
    token = writer.set_state(b"state")[1]
    version = reader.roster().version
    reader.wait_state(token, 0)

    opened, real, listdir = [], os.open, os.listdir
    monkeypatch.setattr(os, "open", lambda path, *rest, **more: opened.append(Path(path)) or real(path, *rest, **more))
    monkeypatch.setattr(os, "listdir", lambda path: opened.append(Path(str(path))) or listdir(path))

    assert (reader.roster(version), reader.wait_state(token, 0), reader.count()) == (None, None, 20)
    assert [path.name for path in opened if folder in path.parents] == ["node", "run", "node"]


def test_a_watch_asks_once_about_values_that_stay_the_same(client):
    backend, asked = client(), []
    backend.announce("a", 1, b"record", 3600)
    backend.watch_values("node.", asked.append, 0.2)
    assert len(asked) == 1


def test_the_folder_does_not_grow(client, folder):
    backend, token, sizes = client(), None, set()
    for seq in range(5):
        backend.announce("n1", seq, b"", LONG)
        token = backend.set_state(b"state", token)[1]
        backend.remember(b"entry", LONG)
        settle(backend)
        sizes.add(len([*folder.rglob("*")]))
    assert len(sizes) == 1


def test_a_leader_deletes_what_has_expired_and_nothing_else(client, folder):
    client("ended").set_state(b"state")
    client("remembered").remember(b"entry", DAYS)
    client().publish("old", [b"page"], LONG)
    (folder / "checkpoints" / "run").mkdir(parents=True)
    make_older(folder, DAYS)
    (leader := client()).announce("n1", 1, b"", LONG)
    settle(leader)
    left = {(path.parent.name.partition(".")[0], path.name) for path in folder.glob("*/*")}
    assert left == {("checkpoints", "run"), ("remembered", "history"), ("job", "run"), ("job", "node")}
    assert len([*folder.iterdir()]) == 3


@pytest.mark.needs_torch
def test_an_ended_run_keeps_its_history_and_is_read_without_a_listing(folder, monkeypatch):
    wait = access.Access.await_cleaning
    monkeypatch.setattr(access.Access, "await_cleaning", lambda self, _: wait(self, 60))
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "60")
    handler = get_rendezvous_handler(RendezvousParameters("folder", str(folder), "job", 1, 1, "127.0.0.1"))
    handler.next_rendezvous()
    handler.shutdown()
    assert {path.name.partition("@")[0] for path in folder.glob("*/*/*")} == {"history", REGISTER}
    monkeypatch.delattr(FolderBackend, "_runs_with")
    assert [main([command, "job", f"--endpoint={folder}"]) for command in ("show", "history")] == [0, 0]


def test_the_last_node_of_a_job_leaves_the_next_job_alone(client):
    old, new = client(), client()
    old.announce("old", 1, b"", LONG)
    old.withdraw("old", 2, LONG, keep=LONG)

    def count_before_the_next_job_comes():
        del old.count
        new.announce("new", 1, b"", LONG)
        new.publish("round", [b"page"], LONG)
        return 0

    old.count = count_before_the_next_job_comes
    sweep_after_end(old._access.get().cells, lambda: old.count())
    assert (client().page("round", 0), client().announce("third", 1, b"", LONG).leads) == (b"page", False)


def test_an_odd_path_of_another_mount_does_no_harm(folder, mount):
    mount("nfs4")
    with mounts.MOUNTS.open("ab") as table:
        table.write(b"tmpfs /mnt/data\r tmpfs rw 0 0\n")
    assert mounts.find_mount(str(folder)).kind == "nfs4"
