#!/bin/bash
# Process 1 of the guest, in place of systemd: mounts, the network and an SSH server. `guest.py` starts everything else.
[ $$ = 1 ] || exit 1
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
mount -t cgroup2 none /sys/fs/cgroup
mkdir -p /dev/pts /dev/shm
mountpoint -q /dev/pts || mount -t devpts none /dev/pts
mount -t tmpfs none /dev/shm
mount --make-rshared /
hostname guest
modprobe -a virtio_net overlay br_netfilter veth nf_conntrack ip_vs ip_vs_rr
ip link set lo up
ip link set eth0 up
ip address add 10.0.2.15/24 dev eth0
ip route add default via 10.0.2.2  # Leads nowhere (QEMU's restrict=on), but Services need a route.
sysctl -qw net.ipv4.ip_forward=1
iptables -t nat -A POSTROUTING -d 10.0.2.100 -j MASQUERADE
dropbear -R -s
while :; do sleep 3600; done
