#!/bin/sh
# Installs the oldest libraries that the distributions allow, except torch: sh scripts/lowest.sh VENV DIRECTORY
set -eu

{
    sed -n '/^dependencies = \[/,/^\]/s/^ *"\([^"]*\)".*/\1/p' pyproject.toml plugins/*/pyproject.toml |
        grep -v '^rdzv-\|^torch'
    sed -n 's/^kubeconfig = \["\(.*\)"\]/\1/p' plugins/rdzv_k8s/pyproject.toml
    echo 'opentelemetry-sdk>=1.20' # the tests need the one that belongs to the API
} | "$1/bin/uv" pip install --python "$1" --resolution lowest-direct --upgrade --target "$2" -r -
