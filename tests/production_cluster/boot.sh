#!/usr/bin/env bash
# Process 1 of a simulated machine: builds the file system, prints its host pid, and runs until stdin is closed.
#
#   boot.sh NAME CLUSTER_DIR ROOT CLONE "CGROUP_CONTROLLERS" [READ_ONLY_PATH...]
set -euo pipefail
name=$1 dir=$2 root=$3 clone=$4 controllers=$5
new=$dir/mnt
umask 022
read -r pid _ </proc/self/stat # /proc is still the host's.

# bind SOURCE TARGET [OPTIONS]
bind() {
    if [ -d "$1" ]; then mkdir -p "$new$2"; elif [ ! -e "$new$2" ]; then install -D /dev/null "$new$2"; fi
    mount --bind -o "${3:-rw}" "$1" "$new$2"
}

# The root is a tmpfs, so that every parent of the clone is accessible to all users.
mount -t tmpfs -o mode=755 tmpfs "$new"
for path in bin sbin lib lib64 usr etc; do
    if [ -L "$root/$path" ]; then cp -P "$root/$path" "$new/"; else bind "$root/$path" "/$path"; fi
done
bind /dev /dev
bind /dev/pts /dev/pts
mkdir -p "$new"/{mnt,proc,root,run,sys,tmp,var/tmp}
ln -s /run "$new/var/run"
for path in /tmp /var/tmp /dev/shm; do mount -t tmpfs -o mode=1777 tmpfs "$new$path"; done
mount -t tmpfs -o mode=755 tmpfs "$new/run"
mount -t proc proc "$new/proc"
mount -t sysfs sysfs "$new/sys"
mount -t tmpfs -o mode=755 tmpfs "$new/sys/fs/cgroup"
for controller in $controllers; do # Co-mounted controllers are separated by commas, such as cpu,cpuacct.
    mkdir "$new/sys/fs/cgroup/$controller"
    mount -t cgroup -o "$controller" cgroup "$new/sys/fs/cgroup/$controller"
    [[ $controller != *,* ]] || for alias in ${controller//,/ }; do ln -s "$controller" "$new/sys/fs/cgroup/$alias"; done
done

for path in hosts passwd group nsswitch.conf slurm; do bind "$dir/etc/$path" "/etc/$path"; done
for path in log state; do bind "$dir/$path" "/run/strict/$path"; done
bind "$dir/home" /home
if [[ $(stat -c %A "$clone") == *r-x ]]; then
    bind "$clone" "$clone" ro
else # A private directory, such as one from mktemp.
    for path in "$clone"/*; do bind "$path" "$path" ro; done
fi
for path in "${@:6}"; do bind "$path" "$path" ro; done
for path in bin sbin lib lib64 usr etc; do [ -L "$new/$path" ] || mount -o remount,bind,ro "$new/$path"; done
bind "$dir/outputs" "$clone/outputs"
mkdir -p "$new"/run/{munge,mysqld,slurmd,gpus}
for minor in {0..7}; do mknod -m 666 "$new/run/gpus/gpu$minor" c 60 "$minor"; done # Major 60 has no driver.

cd "$new"
pivot_root . mnt
umount --lazy /mnt
mount -o remount,bind,ro /
hostname "$name"
ip link set lo up
echo "$pid"

# `wait` also reaps orphans. When this process exits, the kernel kills every other process on the machine.
cat <&0 >/dev/null &
wait $!
