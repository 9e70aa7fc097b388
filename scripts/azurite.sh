#!/bin/sh
# Installs Azurite, Microsoft's emulator of Azure Storage, from npm into build/azurite.
# Never fails: without it, the tests at az:// are left out, and counted.
set -u

version=3.38.0
home=$(dirname "$0")/../build/azurite
[ "$(cat "$home/made" 2>/dev/null)" != "$version" ] || exit 0

rm -rf "$home"
mkdir -p "$home" && cd "$home" || exit 0
echo '{}' >package.json
if npm install --loglevel=error --ignore-scripts --no-audit --no-fund "azurite@$version"; then
    echo "$version" >made
else
    echo "azurite: npm could not install it. Tests that need it will be left out."
fi
