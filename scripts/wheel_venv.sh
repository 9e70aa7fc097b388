#!/bin/sh
# Makes the environment of the longer tests and the benchmarks: sh scripts/wheel_venv.sh WHEEL_VENV VENV
# It builds the wheels as `make dist` does, with the tools in VENV. venv.sh describes PYTHON and TORCH.
set -eu

wheel_venv=$1
venv=$(cd "$2" && pwd)
wheels=build/wheels

echo "wheel-venv: building the wheels from the tracked files"
REPOSITORY='' sh scripts/dist.sh "$venv/bin/python" $wheels >/dev/null
sh scripts/venv.sh "$wheel_venv" $wheels

# Other targets install these servers in VENV, but the tests look for them in their own environment.
ln -sfn "$venv/conda" "$wheel_venv/conda"
ln -sfn "$venv/etcd" "$wheel_venv/etcd"

python=$wheel_venv/bin/python
site=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
checkout=$("$python" -c 'import os; print(ascii(os.getcwd()))')

# Both names contain "rdzv", so that tests/compat leaves these files out of the environments of earlier releases.
cp scripts/hide_checkout.py "$site/_rdzv_hide_checkout.py"
printf 'import _rdzv_hide_checkout; _rdzv_hide_checkout.hide(%s)\n' "$checkout" >"$site/_rdzv_hide_checkout.pth"
