# Boots systemd on an overlay of the host's root file system, in the current network namespace.
#
# Usage: systemd.sh DIRECTORY PROGRAM
#
# DIRECTORY/files is overlaid on the root, and PROGRAM is mounted as /usr/local/bin/hafleet. The caller must have entered
# new mount, PID, UTS and cgroup namespaces.
set -eu
cd "$1"
mount --make-rprivate /
mkdir -p stage
mount -t tmpfs -o mode=755 tmpfs stage
mkdir -p stage/work stage/root
cp -a files stage/upper
mkdir -p stage/upper/usr/local/bin
touch stage/upper/usr/local/bin/hafleet
mount -t overlay overlay -o lowerdir=/,upperdir=stage/upper,workdir=stage/work stage/root
mount --bind "$2" stage/root/usr/local/bin/hafleet
# All machines of a test share /srv.
[ ! -d ../shared ] || mount --bind ../shared stage/root/srv
cd stage/root
mount -t proc proc proc
mount --bind /dev dev
# File names in /dev/shm contain PIDs, which are unique only within this machine.
mount -t tmpfs -o mode=1777 tmpfs dev/shm
mount -t sysfs sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs tmpfs tmp
# Hide the units that are configured on the host.
mkdir -p etc/systemd/system
mount -t tmpfs -o mode=755 tmpfs etc/systemd/system
mount -t cgroup2 cgroup2 sys/fs/cgroup
mkdir -p .before
pivot_root . .before
umount -l .before
# Load only the test's units, not those of the distribution.
exec env -i container=hafleet SYSTEMD_UNIT_PATH=/units:/etc/systemd/system SYSTEMD_LOG_TARGET=console \
    /lib/systemd/systemd --system --unit=machine.target --show-status=no --default-standard-output=null
