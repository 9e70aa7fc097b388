"""A guide's test fails before it runs anything with an example host. No command here would dial one."""

from __future__ import annotations

import pytest

from tests.docs.guides.reader import with_endpoint


def test_a_command_with_an_example_host_is_not_typed(reader):
    with pytest.raises(AssertionError, match=r"has not replaced redis\.example"):
        reader.play("Terminal", "$ echo --rdzv-endpoint=redis.example:6379")


def test_a_program_with_an_example_host_is_not_run(reader):
    (reader.folder / "program.py").write_text('print("etcd.example")')
    with pytest.raises(AssertionError, match=r"has not replaced etcd\.example"):
        reader.play("Terminal", "$ python program.py")


def test_a_command_may_name_the_folder_of_examples(reader):
    reader.play("Terminal", "$ ls -d ./examples\n./examples")


@pytest.mark.parametrize(
    ("text", "error"), [("my-redis:6379", "no longer has"), ("redis.example:6379 etcd.example", "has not replaced")]
)
def test_replacing_an_endpoint_fails_if_the_page_has_changed(text, error):
    with pytest.raises(AssertionError, match=error):
        with_endpoint(text, "redis.example:6379", "127.0.0.1:1")
