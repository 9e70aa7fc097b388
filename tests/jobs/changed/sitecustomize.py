"""On the path of a launcher, this replaces texts in the sources of torch's launcher: TORCH_CHANGES="OLD>NEW ..."."""

import os
import re
from importlib.machinery import SourceFileLoader

get_unchanged_code = SourceFileLoader.get_code


def get_code(self, name):
    if not name.startswith(("torch.distributed.elastic", "torch.distributed.launcher")):
        return get_unchanged_code(self, name)
    source = unchanged = self.get_source(name)
    for change in os.environ.get("TORCH_CHANGES", "").split():
        source = re.sub(*change.split(">"), source)
    return get_unchanged_code(self, name) if source == unchanged else compile(source, self.path, "exec")


SourceFileLoader.get_code = get_code
