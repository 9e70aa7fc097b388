#!/bin/sh
# Unpacks Debian's prometheus and promtool into build/prometheus. Installing them would need root, and start a service.
# Never fails: without them, the tests of the alerts are left out, and counted.
set -u

home=$(dirname "$0")/../build/prometheus
if command -v promtool >/dev/null || [ -x "$home/usr/bin/promtool" ]; then
    exit 0
fi

mkdir -p "$home" && cd "$home" || exit 0
for package in prometheus promtool; do  # before Debian 13, the first has both programs
    apt-get download "$package" >/dev/null 2>&1 && dpkg -x "$package"_*.deb .
done
[ -x usr/bin/promtool ] || echo "prometheus: apt-get could not download it. Tests that need it will be left out."
