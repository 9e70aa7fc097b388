#!/bin/sh
# Installs Debian's servers, and ip, for the tests, where that takes no question: sh scripts/servers.sh [rclone]
# Never fails: without them the tests run against the servers from Python's wheels alone, and say so.
set -u

missing=
command -v redis-server >/dev/null 2>&1 || missing="redis-server redis-tools"
[ -x /usr/bin/etcd ] || [ -x /usr/local/bin/etcd ] || missing="$missing etcd-server etcd-client"
command -v ip >/dev/null 2>&1 || missing="$missing iproute2"
if [ "${1:-}" = rclone ]; then # only the tests before a release mount with it
    command -v rclone >/dev/null 2>&1 || missing="$missing rclone"
    command -v fusermount3 >/dev/null 2>&1 || missing="$missing fuse3"
fi
[ -n "$missing" ] || exit 0

without="The tests that need them (TLS, another version or vendor, several hosts) will be left out, and counted."
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null 2>&1; then
    echo "servers: not there, and not installed without root and apt-get: $missing. $without"
    exit 0
fi

log=$(mktemp)
# RUNLEVEL=1: Debian's own way to install a service without starting it.
# shellcheck disable=SC2086 # the packages are several words
if apt-get update >"$log" 2>&1 &&
    RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends $missing >>"$log" 2>&1; then
    echo "servers: installed $missing"
else
    echo "servers: apt-get could not install $missing ($(tail -n 1 "$log")). $without"
fi
rm -f "$log"
