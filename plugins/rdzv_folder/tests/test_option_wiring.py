"""Each option arrives where it is used."""

from __future__ import annotations

import pytest
import rdzv_folder
from rdzv_folder import create_handler, options

from rdzv_core import RendezvousParameters
from tests.plugin_wiring import check_option, check_table, options_of
from tests.wiring import Row, options_read_by

OPTIONS = [
    Row("read_timeout=41", lambda backend: backend._access.get().patience.timeout, 41),
    # CephFS has a longer default. It must not replace a typed value, even if that is the usual default.
    Row("read_timeout=3", lambda backend: backend._access.get()._has_default_timeout, False),
]


@pytest.mark.parametrize("row", OPTIONS, ids=str)
def test_option_reaches_the_code_that_uses_it(row, tmp_path):
    def start(conf):
        return create_handler(RendezvousParameters("folder", str(tmp_path), "run", 1, 1, **conf)).backend

    check_option(row, start)


def test_wiring_table_covers_every_option():
    check_table(OPTIONS, options_of(options) | options_read_by(rdzv_folder), __file__)
