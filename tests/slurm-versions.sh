#!/usr/bin/env bash
# Runs the tests that talk to Slurm, the demo among them, on the Slurm of other Debian releases.
#
#   [RELEASES="trixie sid"] [MIRROR=<Debian mirror>] tests/slurm-versions.sh [pytest's arguments]
#
# Each release is a chroot, made by debootstrap and kept in /var/cache/tft-slurm. Remove that folder
# to get newer packages. The kit and its Python are this machine's: torch for the release's own
# Python would be a large download, and may not exist yet.
set -euo pipefail
cd "$(dirname "$0")/.."

chroots=${CHROOTS:-/var/cache/tft-slurm}
# The release's python3 brings the libraries that this machine's Python needs.
packages=slurmctld,slurmd,slurmdbd,slurm-client,munge,mariadb-server-core,mariadb-client-core
packages+=,python3,iproute2,hostname,procps
# tests/support/container_image.py copies make into its image, and the wheel is built from the files that git tracks.
packages+=,make,git
# A test of late files mounts the outputs directory with bindfs.
packages+=,bindfs
# pytest's exit code if the arguments select no test.
no_tests=5

# Makes a file or folder of this machine visible in the chroot, at the same path.
share() {
    if [ -d "$1" ]; then mkdir -p "$root$1"; else touch "$root$1"; fi
    mount --bind "$1" "$root$1"
}

run_tests() {
    mount --bind "$root" "$root"
    # /tmp stays on the disk, because the tests of containers copy all of .env into it.
    mount -t tmpfs tmpfs "$root/run"
    # /sys comes without the file systems below it: the sandbox must start without cgroups.
    for path in /proc /dev /dev/pts /dev/shm /sys /etc/hosts "$PWD"; do share "$path"; done
    # The git directory of a linked worktree is outside of the worktree.
    if [ -f .git ]; then share "$(git rev-parse --path-format=absolute --git-common-dir)"; fi
    .env/bin/python -c 'from tests.production_cluster.machines import python_paths; print(*python_paths(), sep="\n")' |
        while read -r path; do share "$path"; done
    # Not chroot: some tests enter mount namespaces, and come out at the root of those.
    cd "$root"
    pivot_root . mnt
    umount --lazy /mnt
    cd "$OLDPWD"
    .env/bin/python -m pytest -m 'slurm and not production_cluster' "$@"
}

make_root() {
    rm -rf "$root.new"
    mkdir -p "$chroots"
    unshare --mount debootstrap --variant=minbase --include="$packages" "$release" "$root.new" ${MIRROR:+"$MIRROR"}
    # With trixie's MariaDB client library (11.8.9), slurmdbd fails at its first query (error 5027). Debian 12's works.
    # `make slurm` installs it.
    cp -L /usr/lib/x86_64-linux-gnu/libmariadb.so.3 "$root.new/usr/local/lib/"
    chroot "$root.new" ldconfig
    rm -rf --one-file-system "$root"
    mv "$root.new" "$root"
}

if [ "${1:-}" = --inside ]; then
    root=$2
    run_tests "${@:3}"
    exit
fi

if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
    echo "error: $0 needs root and debootstrap (apt-get install debootstrap)" >&2
    exit 2
fi
trap 'exit 130' INT
failed=()
IFS=, read -ra package_names <<<"$packages"
for release in ${RELEASES:-trixie sid}; do
    root=$chroots/$release
    # Rebuild a cached chroot that lacks one of the packages.
    chroot "$root" dpkg --status "${package_names[@]}" &>/dev/null || make_root
    echo "== $release: $(chroot "$root" slurmctld -V)"
    # In namespaces of their own: every mount and every process ends with the tests.
    sandbox=0 production=0
    unshare --mount --pid --fork --kill-child --mount-proc "$0" --inside "$root" "$@" || sandbox=$?
    # The production-like cluster boots its machines from the chroot, and needs this machine's cgroups.
    CLUSTER_ROOT=$root .env/bin/python -m pytest -m production_cluster "$@" || production=$?
    case $sandbox,$production in
    0,0 | 0,"$no_tests" | "$no_tests",0) ;;
    *) failed+=("$release") ;;
    esac
done
[ ${#failed[@]} = 0 ] || { echo "error: tests failed on ${failed[*]}" >&2; exit 1; }
