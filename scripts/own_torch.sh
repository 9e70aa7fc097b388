#!/bin/sh
# Makes an environment for `make test-gpu` that sees the packages of another Python, and changes nothing there:
#   sh scripts/own_torch.sh PYTHON DIRECTORY
set -eu

"$1" -c 'import torch' || { echo "TORCH_FROM=$1 must be a Python that can import torch." >&2; exit 2; }
"$1" -m venv --clear "$2"
packages=$("$2/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
# Without the standard library: while pip builds a package, it hides each folder that such a file names.
show_path='import sys; print(*filter(None, sys.path), sep="\n")'
"$1" -c "$show_path" | grep -vxF "$("$1" -IS -c "$show_path")" > "$packages/zz-own-torch.pth"
"$2/bin/python" -m pip install -q psutil -e . -e plugins/rdzv_folder -e plugins/rdzv_warm -e plugins/rdzv_drill
