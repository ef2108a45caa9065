#!/usr/bin/env bash
# A Slurm cluster of User Mode Linux guests, each with its own kernel, that share /home over NFS. Run it as root from
# the root of the repository. README.md describes the cluster.
#
#   cluster.sh up [WORKERS]               start nfs, login and worker-0… (default: 3 workers)
#   cluster.sh exec [USER@]NODE SCRIPT    run a bash script in the clone, as alice unless USER is given
#   cluster.sh power-off NODE             stop a node without notifying its peers
#   cluster.sh power-on NODE              boot it again
#   cluster.sh pause NODE SECONDS         freeze a node's kernel
#   cluster.sh down                       stop all nodes and delete their state
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
self=$(realpath "$0")
dir=${NFS_CLUSTER_DIR:-${TMPDIR:-/tmp}/tft-nfs-cluster}
SUBNET=10.77.0 # Exists only inside the cluster's network namespace.
MAP_COUNT=1048576 # Each page of a guest's process may need a mapping on the host. Importing torch exceeds the default.

fail() { echo "cluster.sh: $*" >&2 && exit 1; }

number() { case $1 in nfs) echo 2 ;; login) echo 3 ;; worker-[0-9]) echo "1${1#worker-}" ;; *) fail "no node $1" ;; esac }

# Print the host pid of a node or of the switch, unless it has exited.
pid_of() {
    local pid
    pid=$(cat "$dir/$1.pid" 2>/dev/null) && grep -qsF "$dir" "/proc/$pid/cmdline" && echo "$pid"
}

on_switch() { nsenter --target "$(pid_of switch)" --net --mount "$@"; }

# wait_for SECONDS COMMAND…
wait_for() {
    local deadline=$((SECONDS + $1))
    until ("${@:2}") >/dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "timed out waiting for: ${*:2} (logs: $dir/host/log)"
        sleep 0.5
    done
}

# -- On the host ---------------------------------------------------------------------------------

up() {
    local workers node
    workers=$(seq -f worker-%g 0 $((${1:-3} - 1)))
    [ -x .env/bin/python ] || fail "run 'make setup' first, and run this script from the root of the repository"
    for program in linux.uml exportfs mount.nfs modprobe socat slurmd slurmctld munged; do
        command -v $program >/dev/null || fail "$program is missing: see README.md"
    done
    [ "$(sysctl -n vm.max_map_count)" -ge $MAP_COUNT ] || sysctl vm.max_map_count=$MAP_COUNT
    mkdir -m 700 "$dir" || fail "run 'cluster.sh down' first"
    mkdir -p "$dir"/{root,home/alice/kit} "$dir"/host/{log,state,etc/slurm}
    configure "$(paste -sd, <<<"$workers")"

    # The exported disk starts with a copy of the working tree, including uncommitted changes.
    git ls-files --cached --others --exclude-standard | grep -vx .env |
        tar -c --ignore-failed-read -T - | tar -xC "$dir/home/alice/kit"
    ln -s "$(realpath .env)" "$dir/home/alice/kit/.env"
    [ -d outputs/assets/debug ] || .env/bin/python -m launcher assets --debug >/dev/null
    .env/bin/python -m compileall -q "$dir/home/alice/kit/launcher" # This is much slower in a guest.
    mkdir -p "$dir"/home/alice/kit/outputs/{assets,torchft/.slurm}
    cp -RL outputs/assets/debug* "$dir/home/alice/kit/outputs/assets"
    cat >"$dir/home/alice/.profile" <<-END
		cd ~/kit && source .env/bin/activate
		export TFT_CONFIG=configs/debug-cpu.toml TFT_DEVICE=cpu TFT_RANKS_PER_NODE=1
	END
    chown -hR 51001:51000 "$dir/home/alice"
    mkfs.ext4 -q -d "$dir/home" "$dir/disk" 8G >/dev/null

    setsid unshare --net --mount "$self" _switch "$dir" </dev/null >"$dir/host/log/switch.log" 2>&1 &
    wait_for 30 pid_of switch
    for node in nfs login $workers; do boot "$node"; done
    for node in nfs login $workers; do wait_for_boot "$node"; done
    # shellcheck disable=SC2016
    wait_for 120 run root@login '[ "$(sinfo --noheader --format=%t)" = idle ]'
    echo "up after $SECONDS s"
}

configure() {
    local etc=$dir/host/etc node
    for node in nfs login ${1//,/ }; do echo "$SUBNET.$(number "$node") $node"; done >"$etc/hosts"
    echo "127.0.0.1 localhost" >>"$etc/hosts"
    printf '%s: files\n' passwd group hosts services protocols rpc >"$etc/nsswitch.conf"
    printf '%s\n' root:x:0:0::/root:/bin/bash nobody:x:65534:65534::/:/bin/false \
        alice:x:51001:51000::/home/alice:/bin/bash >"$etc/passwd"
    printf '%s\n' root:x:0: nogroup:x:65534: team:x:51000: >"$etc/group"
    echo "/srv/home $SUBNET.0/24(rw,fsid=0)" >"$etc/exports" # The defaults include sync and root_squash.
    (umask 077 && head -c 128 /dev/urandom >"$etc/slurm/munge.key")
    echo "Name=gpu File=/run/gpu[0-7] Flags=no_gpu_env" >"$etc/slurm/gres.conf"
    # The guests have no systemd, and a kernel with one CPU has no cpuset controller.
    printf '%s\n' CgroupPlugin=cgroup/v2 IgnoreSystemd=yes ConstrainRAMSpace=yes ConstrainDevices=yes \
        >"$etc/slurm/cgroup.conf"
    # All timers have Slurm's defaults. NFS_CLUSTER_SLURM adds settings, such as SlurmdTimeout=30.
    cat >"$etc/slurm/slurm.conf" <<-END
		ClusterName=nfs
		SlurmctldHost=login
		SlurmUser=root
		StateSaveLocation=/host/state
		SlurmdSpoolDir=/run/slurmd
		SlurmctldLogFile=/host/log/slurmctld.log
		SlurmdLogFile=/host/log/%n.slurmd.log
		MailProg=/bin/true
		MpiDefault=none
		ReturnToService=1
		ProctrackType=proctrack/cgroup
		TaskPlugin=task/cgroup
		JobAcctGatherType=jobacct_gather/cgroup
		PrologFlags=Contain
		SelectType=select/cons_tres
		SelectTypeParameters=CR_Core_Memory
		GresTypes=gpu
		NodeName=$1 CPUs=1 RealMemory=2500 Gres=gpu:8
		PartitionName=gpu Nodes=ALL Default=YES DefaultTime=4:00:00 MaxTime=1-00:00:00
		${NFS_CLUSTER_SLURM:-}
	END
    cp "$self" "$dir/host/init"
    realpath .env >"$dir/host/environment"
}

# Hold the network namespace, and the mounts that make up the guests' root. The guests see nothing else of the host.
switch() {
    local environment path
    environment=$(cat "$dir/host/environment")
    for path in bin sbin lib lib64; do cp -P "/$path" "$dir/root/"; done
    mkdir -p "$dir"/root/{dev,home,host,mnt,proc,root,run,srv/home,sys,tmp,var/tmp}
    for path in /usr /etc "$environment" "$("$environment/bin/python" -c 'import sys; print(sys.base_prefix)')"; do
        mkdir -p "$dir/root$path"
        mount --bind -o ro "$path" "$dir/root$path"
    done
    mount --bind "$dir/host" "$dir/root/host"
    ip link add switch up type bridge
    ip address add $SUBNET.1/24 dev switch
    echo $$ >"$dir/switch.pid"
    exec -a "switch $dir" sleep infinity
}

boot() {
    local node=$1 options=(mem=3G)
    ! pid_of "$node" >/dev/null || fail "$node is already running"
    [ "$node" != nfs ] || options=(mem=1G "ubda=$dir/disk")
    on_switch ip tuntap add "$node" mode tap 2>/dev/null || : # It exists after a power-off.
    on_switch ip link set dev "$node" master switch up
    # A guest is many host processes. In a PID namespace, they all die with the first one. That must not be the guest's
    # kernel, which could not abort itself after a panic.
    TMPDIR=/dev/shm setsid nsenter --target "$(pid_of switch)" --net --mount unshare --pid --fork --kill-child \
        sh -c '"$@"; exit' sh linux.uml "${options[@]}" "uml_dir=$dir/uml" "hostfs=$dir/root" root=/dev/root rootfstype=hostfs rootflags=/ \
        "vec0:transport=tap,gro=1,ifname=$node,mac=02:77:00:00:00:$(printf %02d "$(number "$node")")" \
        con=null con0=null,fd:1 quiet init=/host/init -- _init "$node" </dev/null >>"$dir/host/log/$node.console" 2>&1 &
    echo $! >"$dir/$node.pid"
    wait_for 30 grep -qa ^unshare "/proc/$!/cmdline" # Until then, pid_of may take the node for dead.
}

wait_for_boot() {
    local deadline=$((SECONDS + 600))
    until (run "root@$1" true) 2>/dev/null; do
        pid_of "$1" >/dev/null || fail "$1 did not boot: see $dir/host/log/$1.console"
        ((SECONDS < deadline)) || fail "$1 is still booting: see $dir/host/log/$1.console"
        sleep 1
    done
}

power_off() {
    local pid
    pid=$(pid_of "$1") || fail "$1 is not running"
    kill -KILL "$pid"
    rm "$dir/$1.pid"
}

pause() {
    local pid kernel
    pid=$(pid_of "$1") || fail "$1 is not running"
    kernel=$(pgrep --parent "$(pgrep --parent "$pid")" --oldest)
    kill -STOP "$kernel"
    sleep "$2"
    kill -CONT "$kernel"
}

down() {
    local file node
    for file in "$dir"/*.pid; do
        node=$(basename "$file" .pid)
        ! pid_of "$node" >/dev/null || power_off "$node"
    done
    [ ! -d "$dir/host" ] || rm -rf --one-file-system "$dir"
}

# run [USER@]NODE SCRIPT: print the script's output, and return its exit code, or 255 if the connection is lost.
run() {
    local node=${1#*@} user=alice script=$2
    [[ $1 != *@* ]] || user=${1%@*}
    pid_of "$node" >/dev/null || fail "$node is not running"
    [ "$user" = root ] || script="source ~/.profile"$'\n'$script
    # shellcheck disable=SC2016
    on_switch bash -c 'exec 3<>"/dev/tcp/$1/514" && printf "%s\0" "$2" "$3" >&3 || exit 255
        while IFS= read -r line <&3; do
            [[ $line != *@exit=* ]] || { printf %s "${line%@exit=*}" && exit "${line##*=}"; }
            printf "%s\n" "$line"
        done
        exit 255' bash "$SUBNET.$(number "$node")" "$user" "$script"
}

# -- In a guest ----------------------------------------------------------------------------------

# Process 1: switch to a writable copy of the root, which is lost at power-off.
init() {
    insmod /usr/lib/uml/modules/"$(uname -r)"/kernel/fs/overlayfs/overlay.ko
    mount -n -t tmpfs tmpfs /mnt
    mkdir /mnt/{upper,work,root}
    mount -n -t overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work overlay /mnt/root
    mount -n -t hostfs -o /host hostfs /mnt/root/host
    cd /mnt/root && pivot_root . mnt
    exec chroot . /host/init _start "$1"
}

start() {
    local node=$1 path minor
    export PATH=/usr/sbin:/usr/bin LANG=C.UTF-8 HOME=/root
    mount -t proc proc /proc
    mount -t sysfs sysfs /sys
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount -t devtmpfs devtmpfs /dev
    mkdir -p /dev/{pts,shm} /lib/modules /run/{munge,slurmd} /var/lib/nfs/v4recovery /var/log
    mount -t devpts devpts /dev/pts
    mount -t tmpfs tmpfs /dev/shm
    chmod 1777 /tmp /var/tmp
    ln -s /proc/self/fd /dev/fd
    ln -s fd/0 /dev/stdin && ln -s fd/1 /dev/stdout && ln -s fd/2 /dev/stderr
    ln -s /run /var/run
    ln -s "/usr/lib/uml/modules/$(uname -r)" /lib/modules/
    cp -a /host/etc/. /etc/
    for path in "$(cat /host/environment)"/lib/*/site-packages/__editable__*.pth; do echo /home/alice/kit >"$path"; done
    hostname "$node"
    modprobe ipv6
    ip link set lo up
    ip link set vec0 name eth0 up
    ip address add "$SUBNET.$(number "$node")/24" dev eth0

    if [ "$node" = nfs ]; then
        mount /dev/ubda /srv/home
        modprobe nfsd
        mount -t nfsd nfsd /proc/fs/nfsd
        touch /var/lib/nfs/etab
        exportfs -r
        rpc.mountd --no-nfs-version 3
        rpc.nfsd --no-nfs-version 3 8
        echo Y >/proc/fs/nfsd/v4_end_grace # No client has state to reclaim. Leases keep their default of 90 s.
    else
        until (: </dev/tcp/nfs/514) 2>/dev/null; do sleep 0.5; done
        mount -t nfs nfs:/ /home
        munged --force --key-file=/etc/slurm/munge.key --seed-file=/run/munge/seed --log-file=/run/munge/log
        for minor in {0..7}; do mknod -m 666 "/run/gpu$minor" c 60 "$minor"; done # Major 60 has no driver.
        mkdir /sys/fs/cgroup/system.slice
        echo +cpu +io +memory +pids | tee /sys/fs/cgroup/{.,system.slice}/cgroup.subtree_control >/dev/null
        if [ "$node" = login ]; then slurmctld -i; else slurmd; fi
    fi
    socat TCP4-LISTEN:514,fork,reuseaddr EXEC:"/host/init _serve",nofork &
    while :; do wait || :; done # This also reaps orphans.
}

# Run one script for `run`.
serve() {
    local user script code=0
    read -rd '' user && IFS= read -rd '' script || return 0
    setsid --wait setpriv --reuid="$user" --regid="$(id -g "$user")" --init-groups --reset-env \
        env LANG=C.UTF-8 bash -c "$script" </dev/null 2>&1 || code=$?
    echo "@exit=$code"
}

case ${1:-} in
up) up "${@:2}" ;;
exec) run "$2" "${*:3}" ;;
power-off) power_off "$2" ;;
power-on) boot "$2" && wait_for_boot "$2" ;;
pause) pause "$2" "$3" ;;
down) down ;;
_switch) switch ;;
_init) init "$2" ;;
_start) start "$2" ;;
_serve) serve ;;
*) fail "usage: up [WORKERS] | exec [USER@]NODE SCRIPT | power-off NODE | power-on NODE | pause NODE SECONDS | down" ;;
esac
