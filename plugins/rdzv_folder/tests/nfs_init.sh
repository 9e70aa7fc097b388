#!/bin/sh
# The first process of user-mode Linux: see nfs.py.
set -eu
[ $$ = 1 ] || { echo "Only nfs.py may start this." >&2; exit 1; }
export PATH=/usr/sbin:/usr/bin:/sbin:/bin TMPDIR=/run/tmp HOME=/run/tmp TERM=dumb
mount -t proc proc /proc
trap 'stty sane; echo o >/proc/sysrq-trigger; sleep 60' EXIT # stty waits for the output
mount -t sysfs sys /sys
mount -t tmpfs run /run
mount -t tmpfs state /var/lib/nfs
mkdir -p /run/lib /run/tmp /run/disk /run/exchange /run/rpcbind /var/lib/nfs/v4recovery
mount -t hostfs -o "$EXCHANGE" exchange /run/exchange
ln -s /proc/self/fd /dev/fd
ln -s /usr/lib/uml/modules /run/lib/modules
modprobe -d /run -a veth nfsd nfsv3 nfsv4

ip link set lo up
mount /dev/ubda /run/disk
mount -t nfsd nfsd /proc/fs/nfsd
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
rpcbind
exportfs -i -o rw,sync,no_root_squash,no_subtree_check,fsid=0 10.78.0.0/16:/run/disk
rpc.mountd 2>/dev/null # it misses IPv6
rpc.nfsd --grace-time 10 8
echo Y >/proc/fs/nfsd/v4_end_grace || : # newer kernels may refuse; the clients then wait for it

for n in 1 2 3; do
    ip netns add client$n
    ip link add to$n type veth peer name eth0 netns client$n
    ip address add 10.78.$n.1/24 dev to$n
    ip link set to$n up
    ip -n client$n address add 10.78.$n.2/24 dev eth0
    ip -n client$n link set eth0 up
    mkdir /run/nfs3-$n /run/nfs4.2-$n
    # NFS 4 tells clients apart by their names.
    nsenter --net=/run/netns/client$n unshare --uts sh -ec "
        hostname client$n
        mount -t nfs -o vers=3,nolock 10.78.$n.1:/run/disk /run/nfs3-$n
        mount -t nfs -o vers=4.2 10.78.$n.1:/ /run/nfs4.2-$n"
done

status=0
sh /run/exchange/command || status=$?
echo $status >/run/exchange/status
