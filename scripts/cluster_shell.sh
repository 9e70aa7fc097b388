#!/bin/sh
# Runs make as a user of a cluster might: sh scripts/cluster_shell.sh TARGET [VARIABLE=VALUE ...]
# That is in a copy whose path has a blank, without root, under nohup in the background, and without a terminal.
# The shell has the variables of a Slurm job, a pod, a proxy, torch and rdzv-core. They all name a closed port.
# Where it may create a mount namespace, make also sees Debian's usual /etc/hosts.
set -eu
cd "$(dirname "$0")/.."
target=${1:?name a target of make, such as test or demo}
shift

home=$(mktemp -d /tmp/rdzv-shell.XXXXXX) # another user must be able to enter it
trap 'rm -rf "$home"' EXIT
trap 'exit 130' HUP INT TERM
copy="$home/my work/rdzv core"
mkdir -p "$home/private tmp"
git clone -q --no-hardlinks --no-checkout . "$copy"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x -C "$copy"
cd "$copy"
git reset -q
git add --all
# The Python on PATH may be a link in root's home, which another user cannot follow.
PYTHON=$("${PYTHON:-python$(cat .python-version)}" -c 'import os, sys; print(os.path.realpath(sys.executable))')
export PYTHON
# Install now, because the proxy below leads nowhere. With hard links, chown would also give uv's cache away.
UV_LINK_MODE=copy make venv servers "$@"

as_user=
if [ "$(id -u)" = 0 ]; then
    as_user="setpriv --reuid=nobody --regid=$(id -g nobody) --clear-groups env USER=nobody LOGNAME=nobody"
    chown -R nobody: "$home"
    if ! $as_user .venv/bin/python -c ''; then
        echo "cluster_shell: only root can run this Python. Choose another with PYTHON=/path/to/python3." >&2
        exit 1
    fi
fi

# From here on, "$@" is the whole command, so that a wrapper can be put before it.
# shellcheck disable=SC2086 # several words, or none
set -- $as_user make "$target" "$@"

cat >"$home/hosts" <<HOSTS
127.0.0.1 localhost
127.0.1.1 $(uname -n)
::1 localhost ip6-localhost ip6-loopback
ff02::1 ip6-allnodes
ff02::2 ip6-allrouters
HOSTS
chmod 644 "$home/hosts"
if unshare --mount mount --bind "$home/hosts" /etc/hosts 2>/dev/null; then
    echo "cluster_shell: using Debian's usual /etc/hosts"
    # shellcheck disable=SC2016 # the inner shell expands them
    set -- unshare --mount sh -c 'mount --bind "$0" /etc/hosts && exec "$@"' "$home/hosts" "$@"
else
    echo "cluster_shell: using this machine's /etc/hosts, because no mount namespace can be created"
fi

umask 077
ulimit -S -n 1024
chmod 700 "$home/private tmp"
closed=127.0.0.1:9
export HOME="$home" TMPDIR="$home/private tmp" COLUMNS=60 LINES=10 FORCE_COLOR=1 LC_ALL=C TZ=Asia/Kathmandu
export http_proxy=http://$closed https_proxy=http://$closed ALL_PROXY=http://$closed
export SLURM_JOB_ID=4711 SLURM_STEP_ID=0 SLURM_NODEID=3 SLURM_PROCID=3 SLURM_NTASKS=4 SLURM_STEP_NUM_NODES=4 \
    SLURM_STEP_NUM_TASKS=4 SLURM_CLUSTER_NAME=lab SLURM_TOPOLOGY_ADDR=spine.leaf.node3
export KUBERNETES_SERVICE_HOST=127.0.0.1 KUBERNETES_SERVICE_PORT=9 POD_NAMESPACE=team JOB_NAME=train JOB_COMPLETION_INDEX=3
export MASTER_ADDR=127.0.0.1 MASTER_PORT=9 RANK=3 LOCAL_RANK=3 WORLD_SIZE=4 PET_NNODES=4 PET_NPROC_PER_NODE=8 \
    PET_RDZV_ENDPOINT=$closed GLOO_SOCKET_IFNAME=ib9 TORCH_NCCL_BLOCKING_WAIT=1 LOGLEVEL=ERROR BACKEND=nccl PIP_USER=1
export RDZV_HANG_TIMEOUT=5m RDZV_OVERRIDE=redis://$closed RDZV_ENDPOINT=redis://$closed RDZV_RUN_ID=mine \
    RDZV_RUN_KEY_FILE="$home/no key"

setsid nohup "$@" </dev/null >"$home/log" 2>&1 &
job=$!
trap 'kill -TERM -$job; wait; exit 130' HUP INT TERM
tail -n +1 -F --pid=$job "$home/log" 2>/dev/null &
status=0
wait $job || status=$?
wait
exit $status
