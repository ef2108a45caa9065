# shellcheck shell=bash
#
# Shared setup that every job script sources first. It changes to the submission directory and defines:
#
#   tft_replica_group ARG…    run this array task as a replica group: `python -m launcher.task ARG…`, from the
#                             run's copy of the kit
#   tft_upstream_classic      run torchtitan's own program on all nodes, and exit
#   tft_may_come_back         make sure that Slurm requeues this task if it loses its node
#   tft_outlive_first_node    requeue a task that loses its first node but keeps the others
#   tft_keep_logs DIR NAME    link this task's Slurm logs as DIR/NAME.out and .err
#   tft_activate              load modules and activate the virtual environment, or fail with the reason
#   tft_run COMMAND…          replace the shell with a command, inside the Apptainer container if one is set
#   tft_python                print the Python interpreter to use with tft_run
#   tft_has_pyxis_image       succeed if the image needs pyxis, and therefore srun
#
#   variable       default  meaning
#   TFT_MODULES             environment modules to load
#   TFT_ENV        .env     virtual environment created by `make setup`. If .env does not exist, the default is the
#                           environment from which the job was submitted
#   TFT_KIT                 directory that contains slurm/common.sh, if the submission directory does not
#   TFT_CONTAINER           image to run in: a pyxis image, or an Apptainer image with the environment inside or
#                           next to it

set -euo pipefail
cd "$SLURM_SUBMIT_DIR"
# Slurm propagates the login node's resource limits, which are often low. Raise them to this node's hard limits: CPU
# time (t), memory (d, l, v), file size (f), open files (n) and processes (u).
for limit in t d l v f n u; do
    ulimit -S "-$limit" hard
done

unset SLURM_JWT # a short-lived token from the login node; compute nodes authenticate without it

# Print a one-line error, and exit the task.
tft_fail() {
    echo "[$(date '+%F %T')] error: $*" >&2
    # Keep Slurm from holding a user's command that failed, like `_prevent_expedited_hold` in launcher/task.py.
    [ -z "${TFT_COMMAND:-}" ] || [ -n "${SLURM_RESTART_COUNT:-}" ] ||
        scontrol update JobId="${SLURM_ARRAY_JOB_ID:-}_${SLURM_ARRAY_TASK_ID:-}" Requeue=0 || :
    exit 2
}

# Succeed if the run in directory $1 is finished or cancelled. This lists the directory, because NFS caches misses.
tft_has_ended() {
    local file
    for file in "$1"/*.json; do
        case ${file##*/} in finished.json | ending.json) return 0 ;; esac
    done
    return 1
}

tft_replica_group() {
    trap '' USR1 USR2 # for the launcher: USR1 requests a move to another node, USR2 warns of the time limit
    if [ -z "${SLURM_ARRAY_JOB_ID:-}" ]; then
        # `launcher status` and `launcher logs` find the error only in a run directory.
        [ -z "${SLURM_JOB_ID:-}" ] ||
            tft_keep_logs "${TFT_OUTPUTS:-outputs}/torchft/tft-$SLURM_JOB_ID" "tft-${SLURM_JOB_ID}_0"
        tft_fail "not in an array: submit with 'sbatch --array=0-3 …' for four replica groups"
    fi
    tft_may_come_back
    if [ "${1:-}" = replica ] && [ "${TFT_TRAINER:-}" = upstream ]; then
        tft_upstream_group
    fi
    tft_outlive_first_node
    # pyxis names an unpacked image after its job and step. After a requeue, the old copy may still exist and must be
    # overwritten.
    [ -z "${SLURM_RESTART_COUNT:-}" ] || export ENROOT_FORCE_OVERRIDE=yes
    local run=${TFT_RUN:-tft-$SLURM_ARRAY_JOB_ID}
    if [ -z "${TFT_RUN:-}" ] || ! tft_has_ended "${TFT_OUTPUTS:-outputs}/torchft/$run"; then
        tft_keep_logs "${TFT_OUTPUTS:-outputs}/torchft/$run" "${run}_$SLURM_ARRAY_TASK_ID"
    fi
    tft_activate
    local python code
    python=$(tft_python)
    if code=$(tft_run_code "${TFT_OUTPUTS:-outputs}/torchft" "$run" 2>/dev/null); then
        tft_run "$python" -P "$code/start.py" launcher.task "$@"
    fi
    tft_run "$python" -m launcher.task "$@" # creates or repairs the copy, and switches to it
}

# TFT_TRAINER=upstream is a control for a new cluster: it runs torchtitan's own program, and none of the kit's Python.
tft_upstream_classic() {
    local folder=${TFT_OUTPUTS:-outputs}/upstream/$SLURM_JOB_ID
    tft_keep_logs "$folder" "classic-$SLURM_JOB_ID"
    tft_run_upstream torchtitan.train --job.dump_folder="$folder"
}

tft_upstream_group() {
    local folder=${TFT_OUTPUTS:-outputs}/upstream/$SLURM_ARRAY_JOB_ID
    local ranks_per_node=${TFT_RANKS_PER_NODE:-${SLURM_GPUS_ON_NODE:-}}
    tft_keep_logs "$folder" "tft-${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"
    # With a default address, these groups could join the quorum of a run that is training.
    [ -n "${TORCHFT_LIGHTHOUSE:-}" ] ||
        tft_fail "TFT_TRAINER=upstream needs a separate lighthouse: start torchft_lighthouse, and set" \
            "TORCHFT_LIGHTHOUSE (docs/guides/nebius-recipe.md)"
    [ "$SLURM_JOB_NUM_NODES" != 1 ] || [ "$ranks_per_node" != 1 ] ||
        tft_fail "with one rank per group, TFT_TRAINER=upstream exchanges no gradients: use at least two GPUs per group"
    [ "$SLURM_ARRAY_TASK_MAX" -lt "$SLURM_ARRAY_TASK_COUNT" ] ||
        tft_fail "TFT_TRAINER=upstream numbers its groups from 0: submit with --array=0-$((SLURM_ARRAY_TASK_COUNT - 1))"
    tft_run_upstream torchtitan.experiments.ft.train --job.dump_folder="$folder" --training.global_batch_size=-1 \
        --fault_tolerance.enable --fault_tolerance.process_group=gloo \
        --fault_tolerance.replica_id="$SLURM_ARRAY_TASK_ID" --fault_tolerance.group_size="$SLURM_ARRAY_TASK_COUNT"
}

# Run module $1 with the remaining flags under torchrun on each node, and exit with its status.
tft_run_upstream() {
    local name extra_flags
    [ -z "${TFT_CONTAINER:-}" ] || tft_fail "TFT_TRAINER=upstream cannot run in a container: unset TFT_CONTAINER"
    xargs true <<<"${TFT_EXTRA_ARGS:-}" 2>/dev/null || tft_fail "TFT_EXTRA_ARGS has an unmatched quote: close it"
    mapfile -d '' extra_flags < <(xargs -r printf '%s\0' <<<"${TFT_EXTRA_ARGS:-}")
    for name in "${!TFT_@}"; do
        case ${name#TFT_} in
        TRAINER | CONFIG | EXTRA_ARGS | RANKS_PER_NODE | OUTPUTS | ENV | MODULES | KIT) ;;
        *) [ -z "${!name}" ] || echo "warning: TFT_TRAINER=upstream ignores $name" >&2 ;;
        esac
    done

    tft_activate
    # Without exec, because srun would pass the time limit's warning signal on to torchrun, which would exit.
    srun --kill-on-bad-exit --export=ALL --cpu-bind=none --mpi=none \
        torchrun --nnodes="$SLURM_JOB_NUM_NODES" --nproc-per-node="${TFT_RANKS_PER_NODE:-gpu}" \
        --rdzv-backend=c10d --rdzv-id="$SLURM_JOB_ID" --rdzv-endpoint="$(hostname):$((20000 + SLURM_JOB_ID % 9000))" \
        -m "$@" --job.config_file="${TFT_CONFIG:-configs/llama3.1-8b.toml}" "${extra_flags[@]}"
    exit
}

# Print the directory of the copy of the kit that run $2 in directory $1 uses, or fail unless that copy is intact
# and belongs to this user. See launcher/run/run_code.py.
tft_run_code() {
    local copies=$1/.code-$EUID digest
    read -r digest <"$1/$2/code.txt" && [[ $digest =~ ^[0-9a-f]+$ ]] && [ -O "$1/$2" ] || return
    [ -O "$copies" ] && [ ! -L "$copies" ] && (cd "$copies/$digest" && sha256sum --status --check SHA256SUMS) &&
        echo "$copies/$digest"
}

# SBATCH_NO_REQUEUE in the submitting shell overrides `#SBATCH --requeue`, so turn requeuing back on.
tft_may_come_back() {
    local task=${SLURM_JOB_ID:-}
    [ -n "${SBATCH_NO_REQUEUE+set}" ] || return 0
    [ -z "${SLURM_ARRAY_JOB_ID:-}" ] || task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
    scontrol update JobId="$task" Requeue=1 || :
}

# With --no-kill, a job keeps its other nodes when one is lost, even if that is the first node, which runs this script.
# The job would then hold idle nodes until its time limit. To prevent that, the other nodes watch the first node.
tft_outlive_first_node() {
    [ "${SLURM_JOB_NUM_NODES:-1}" -gt 1 ] && [ $((${TFT_FEWEST_NODES:-0} + ${TFT_SPARE_NODES:-0})) -gt 0 ] || return 0
    until srun --no-kill --overlap --nodes=$((SLURM_JOB_NUM_NODES - 1)) --exclude="$SLURMD_NODENAME" \
        --ntasks-per-node=1 --cpu-bind=none --mpi=none bash -c \
        "$(declare -f tft_requeue_without); tft_requeue_without $SLURMD_NODENAME ${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"; do
        sleep 30 # Slurm may be briefly unavailable
    done </dev/null >/dev/null 2>&1 &
}

# Requeue task $2 when it has lost node $1. Every remaining node checks in turn, in case several nodes are lost.
tft_requeue_without() {
    local first=$1 task=$2
    check_first_node() {
        local state left # the remaining nodes; empty if the task is already pending
        read -r state left < <(squeue --noheader --jobs="$task" --format='%T %N') && [ -n "$left" ] || return 0
        ! scontrol show hostnames "$left" | grep -qx "$first" || return 0
        # A completing task, such as a cancelled one, lists only the nodes that have not finished yet.
        [ "$state" = RUNNING ] || sinfo --noheader --nodes="$first" --format=%t | grep -q ^down || return 0
        # If this watcher outlived a requeue, the task has already restarted without that node.
        [[ $(scontrol show job "$task") =~ Restarts=([0-9]+) ]] &&
            [ "${BASH_REMATCH[1]}" -gt "${SLURM_RESTART_COUNT:-0}" ] && return 0
        scontrol requeue "$task"
    }
    # If the first node is set to DOWN while it is still reachable, Slurm terminates the task. Check once more then.
    trap 'check_first_node; exit' TERM
    # The first of these nodes polls every 30 s. The others take turns, so that together they add one query a minute.
    local delay=$((SLURM_PROCID ? 60 * SLURM_PROCID : 30))
    while sleep "$delay" & wait $!; do
        check_first_node
        delay=$((SLURM_PROCID ? 60 * (SLURM_NTASKS - 1) : 30))
    done
    check_first_node # Slurm may signal `sleep` first, which ends the loop before the trap can run.
}

# Slurm opens a task's logs before any command runs, and older versions do not create directories. The logs are
# therefore opened in outputs/torchft/.slurm and hard-linked into the run directory here, or symlinked if the file
# system has no hard links. Output after a requeue is appended to the same file. If the run already has a log of that
# name from another job's task, this task's output is appended to that log.
tft_keep_logs() {
    local folder=$1 name=$2 fd stream target link
    mkdir -p "$folder" || tft_fail "cannot create $folder: check that the file system is writable"
    for stream in out err; do
        [ "$stream" = out ] && fd=1 || fd=2
        target=$(readlink -f "/proc/$$/fd/$fd") || continue
        [ -f "$target" ] || continue # not a file: a terminal, a pipe, /dev/null
        [ "$target" -ef "$folder/$name.$stream" ] && continue
        link=$folder/$name.$stream
        if [ -e "$link" ]; then
            if [ "$stream" = out ]; then
                exec >>"$link"
                continue
            fi
            exec 2>>"$link"
            # Slurm still writes to the file that it opened, and the monitor needs those messages to explain a stop.
            link=$folder/slurm-${SLURM_JOB_ID:-0}_${name##*_}.err
            [ ! -e "$link" ] || continue
        fi
        ln "$target" "$link" 2>/dev/null ||
            ln -sf "$target" "$link" ||
            echo "log stays at $target: it could not be linked into $folder" >&2
    done
}

# `module` is a shell function, and jobs submitted from zsh, Jupyter or cron do not inherit it.
tft_find_module() {
    local path=$PATH
    if [ -f "${MODULESHOME:-}/init/bash" ]; then
        # shellcheck disable=SC1091
        source "$MODULESHOME/init/bash"
    elif [ -f /etc/profile ]; then
        # shellcheck disable=SC1091
        source /etc/profile
        PATH=$path
    fi
}

tft_load_modules() {
    local name
    set +eu # site scripts may contain failing commands and unset variables
    command -v module >/dev/null || tft_find_module >/dev/null
    command -v module >/dev/null || tft_fail "TFT_MODULES is set, but this node has no 'module' command"
    for name in $TFT_MODULES; do
        module load "$name" || tft_fail "module $name cannot be loaded (TFT_MODULES)"
    done
    set -eu
}

# Print the path of the tasks' virtual environment. Slurm propagates the PATH of the submitting shell.
tft_environment() {
    local launcher
    if [ -z "${TFT_ENV:-}${TFT_CONTAINER:-}" ] && [ ! -f .env/bin/activate ] && launcher=$(command -v launcher); then
        dirname "$(dirname "$launcher")"
    else
        echo "${TFT_ENV:-.env}"
    fi
}

tft_activate() {
    local environment
    environment=$(tft_environment)
    [ -z "${TFT_MODULES:-}" ] || tft_load_modules
    if tft_has_apptainer_image; then
        command -v apptainer >/dev/null ||
            tft_fail "TFT_CONTAINER is set, but this node has no 'apptainer' command"
        [ -e "$TFT_CONTAINER" ] || tft_fail "no container image at $TFT_CONTAINER (TFT_CONTAINER)"
        [ -f "$environment/bin/activate" ] || return 0 # the image contains everything
    elif [ -L "$environment/bin/python" ] && [ ! -e "$environment/bin/python" ]; then
        tft_fail "$environment needs $(readlink -m "$environment/bin/python"), which this node does not have:" \
            "recreate it with a Python that all nodes have (docs/getting-started/installation.md, Python)"
    fi
    if [ -f "$environment/bin/activate" ]; then
        # shellcheck disable=SC1091
        source "$environment/bin/activate"
    elif [ -x "$environment/bin/python" ]; then # for example, a conda environment
        PATH=$(cd "$environment/bin" && pwd):$PATH
    else
        tft_fail "no virtual environment at $environment: run 'make setup' on the login node, or set TFT_ENV"
    fi
}

# Keep in sync with `uses_pyxis` in launcher/node/image.py.
tft_has_pyxis_image() {
    case ${TFT_CONTAINER:-} in
    *.sqsh | *.squashfs) return 0 ;;
    "" | *.sif | /* | .*) return 1 ;;
    esac
    [ ! -e "$TFT_CONTAINER" ]
}

tft_has_apptainer_image() {
    [ -n "${TFT_CONTAINER:-}" ] && ! tft_has_pyxis_image
}

# Apptainer uses the image's PATH, so an environment outside the image must be addressed by its path.
tft_python() {
    tft_has_apptainer_image || { echo python && return; }
    local environment=${TFT_ENV:-.env} found
    # shellcheck disable=SC2016
    found=$(tft_run sh -c 'for python; do
        "$python" -c "import importlib.util as of; exit(not of.find_spec(\"torchft\"))" 2>/dev/null && echo "$python" && break
    done; :' sh python python3 "$environment-image/bin/python" "$environment/bin/python") ||
        tft_fail "$TFT_CONTAINER failed to start; see the error above"
    [ -n "$found" ] ||
        tft_fail "no Python in $TFT_CONTAINER has torchft, and the Python in $environment does not run there (docs/guides/containers.md)"
    echo "$found"
}

tft_run() {
    tft_has_apptainer_image || exec "$@"
    exec apptainer exec --nv --bind "$PWD" --pwd "$PWD" "$TFT_CONTAINER" "$@"
}
