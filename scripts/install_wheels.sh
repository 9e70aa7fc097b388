#!/bin/sh
# The second half of `make wheel-venv`: sh scripts/install_wheels.sh WHEEL_VENV VENV
# It builds the wheels as `make dist` does, and installs them in WHEEL_VENV. It changes nothing in VENV.
set -eu

wheel_venv=$1
python=$wheel_venv/bin/python
site=$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
venv=$(cd "$2" && pwd)

# The tests look for these servers in their own environment. They may be installed later.
ln -sfn "$venv/conda" "$wheel_venv/conda"
ln -sfn "$venv/etcd" "$wheel_venv/etcd"

echo "wheel-venv: building the wheels from the tracked files"
sh scripts/dist.sh "$python" "$wheel_venv/dist" >/dev/null

set -- "$wheel_venv"/dist/rdzv_core-*.whl
for plugin in plugins/*/pyproject.toml; do
    # As in venv.sh, a plugin that requires torch stays out without it.
    [ -d "$site/torch" ] || ! grep -q '^ *"torch' "$plugin" || continue
    name=$(basename "$(dirname "$plugin")")
    set -- "$@" "$wheel_venv/dist/$name"-*.whl
done

echo "wheel-venv: installing them in $wheel_venv"
"$python" -m pip -q --disable-pip-version-check install --no-index --no-deps --force-reinstall "$@"

# tests/compat copies this environment for earlier releases, and leaves out the files with "rdzv" in their names.
cp scripts/hide_checkout.py "$site/_rdzv_hide_checkout.py"
checkout=$("$python" -c 'import os; print(ascii(os.getcwd()))')
printf 'import _rdzv_hide_checkout; _rdzv_hide_checkout.hide(%s)\n' "$checkout" >"$site/_rdzv_hide_checkout.pth"
