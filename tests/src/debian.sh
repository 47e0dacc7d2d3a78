# Boots a complete Debian system on an overlay of ROOT, in the current network namespace.
#
# Usage: debian.sh DIRECTORY ROOT
#
# The machine's changes are stored in DIRECTORY/files, and survive a reboot. The caller must have entered new mount, PID, UTS
# and cgroup namespaces.
set -eu
cd "$1"
mount --make-rprivate /
mkdir -p work root
mount -t overlay overlay -o "lowerdir=$2,upperdir=files,workdir=work" root
# All machines of a test share /srv.
mount --bind ../shared root/srv
cd root
# The machine must not change the host's devices, or any kernel settings but those of its own network.
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
ln -s pts/ptmx dev/ptmx
mkdir -p .before
pivot_root . .before
umount -l .before
exec setpriv --bounding-set -sys_module,-sys_time,-syslog,-sys_rawio,-audit_control,-audit_read \
    env -i container=hafleet /lib/systemd/systemd --system --show-status=no
