#!/bin/sh
# Installs each line of a list from conda-forge into VENV/conda, without root: sh scripts/conda.sh VENV LIST
# Never fails: tests that need a missing program are left out, and counted.
set -u

home=$(cd "$1" && pwd)/conda
list=$2
if ! installer=$(command -v micromamba || command -v mamba || command -v conda); then
    echo "conda: micromamba, mamba and conda are not on PATH. Tests that need $list will be left out."
    exit 0
fi

grep '^[a-z]' "$list" | while read -r name packages; do
    [ "$(cat "$home/$name.made" 2>/dev/null)" != "$packages" ] || continue
    echo "conda: installing $packages"
    rm -rf "${home:?}/$name" "$home/$name.made"
    # shellcheck disable=SC2086 # the packages are several words
    if output=$("$installer" create -qy -p "$home/$name" --override-channels -c conda-forge $packages 2>&1 </dev/null); then
        echo "$packages" >"$home/$name.made"
    else
        printf '%s\nconda: could not install %s. Tests that need it will be left out.\n' "$output" "$name"
    fi
done
