#!/usr/bin/env bash
# Waits until stdin is closed, then removes a cluster's cgroups and directory. The test process holds the other end of
# stdin, so this also happens if that process is killed.
#
#   cleanup.sh CLUSTER_DIR [CGROUP...]
set -uo pipefail
cat >/dev/null

status=0
deadline=$((SECONDS + 60))
for cgroup in "${@:2}"; do
    # A frozen process ignores even SIGKILL.
    find "$cgroup" -name freezer.state -exec sh -c 'echo THAWED >"$1"' sh {} \; 2>/dev/null
done
for cgroup in "${@:2}"; do
    while [ -d "$cgroup" ] && ! find "$cgroup" -depth -type d -exec rmdir {} + 2>/dev/null; do
        ((SECONDS < deadline)) || { status=1 && break; }
        sleep 0.1
    done
done
until rm -rf --one-file-system "$1"; do
    ((SECONDS < deadline)) || exit 1
    sleep 0.5
done
exit $status
