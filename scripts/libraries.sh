#!/bin/sh
# Installs the oldest or the newest libraries that the distributions allow, except torch:
#   sh scripts/libraries.sh VENV DIRECTORY lowest-direct|highest
set -eu

{
    sed -n '/^dependencies = \[/,/^\]/s/^ *"\([^"]*\)".*/\1/p' pyproject.toml plugins/*/pyproject.toml |
        grep -v '^rdzv-\|^torch'
    sed -n 's/^kubeconfig = \["\(.*\)"\]/\1/p' plugins/rdzv_k8s/pyproject.toml
    echo 'opentelemetry-sdk>=1.20' # the tests need the one that belongs to the API
} | "$1/bin/uv" pip install --python "$1" --resolution "$3" --upgrade --target "$2" -r -
