#!/bin/sh
# Builds sdist and wheel of the core and of each plugin: sh scripts/dist.sh PYTHON DIRECTORY
# project_files.py says which files go in. REPOSITORY is the repository's web page, if it has one: see index_pages.py.
set -eu

python=$1
out=$2
cd "$(dirname "$0")/.."
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT

"$python" scripts/project_files.py >"$tree/.files"
tar -c --null -T "$tree/.files" -f "$tree/.tar"
tar -x -f "$tree/.tar" -C "$tree"
commit=$(git --git-dir=.git rev-parse --verify HEAD 2>/dev/null) || commit=HEAD
"$python" scripts/index_pages.py "$tree" "${REPOSITORY:-}" "$commit"
rm -rf "$out"
for project in "$tree" "$tree"/plugins/rdzv_*; do
    [ -f "$project/pyproject.toml" ] || continue
    echo "dist: building $(sed -n 's/^name = "\(.*\)"/\1/p' "$project/pyproject.toml")"
    "$python" -m build --no-isolation --outdir "$out" "$project" >"$tree/.log" 2>&1 || { cat "$tree/.log" >&2; exit 1; }
done
ls "$out"
