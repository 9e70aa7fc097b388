"""Applies a listing of ``export`` and ``unset`` lines to the variables of a test's job."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping

from tests.docs.guides.reader import ROOT


def variables_after(page: str, word: str, before: Mapping[str, str]) -> dict[str, str]:
    """Run the page's only ``sh`` listing that contains ``word``, and return the variables as it leaves them."""
    listings = re.findall(r"^```sh\n(.*?)^```", (ROOT / page).read_text(), flags=re.MULTILINE | re.DOTALL)
    (listing,) = [text for text in listings if word in text]

    printed = subprocess.check_output(["/bin/sh", "-ec", f"{listing}/usr/bin/env"], env=before, text=True)
    after = dict(line.split("=", 1) for line in printed.splitlines())
    return {name: value for name, value in after.items() if name in before or name.startswith("RDZV_")}
