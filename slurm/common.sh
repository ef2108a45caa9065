# shellcheck shell=bash
#
# Shared by the job scripts, which source it first. They begin in the folder of the submission, with these functions:
#
#   tft_replica_group WORD…   run this array task as a replica group: `python -m launcher.task WORD…`
#   tft_may_come_back         have Slurm start this task again if it loses its node
#   tft_outlive_first_node    the same for a task that keeps its other nodes then
#   tft_keep_logs DIR NAME    show this task's Slurm logs as DIR/NAME.out and .err
#   tft_activate              load modules, activate the virtual environment, or say what is missing
#   tft_run COMMAND…          run a command: in the container of Apptainer, where there is one
#   tft_python                print the Python that has this kit's packages there
#   tft_has_pyxis_image       whether the image is for pyxis, which only srun can run
#
#   variable       default  meaning
#   TFT_MODULES             environment modules to load
#   TFT_ENV        .env     virtual environment, as `make setup` makes it. If there is no .env: the environment from
#                           which the job was submitted
#   TFT_KIT                 folder with slurm/common.sh, if the job was submitted from a folder without it
#   TFT_CONTAINER           image to run in: of Apptainer, with the environment in it or beside it, or for pyxis

set -euo pipefail
cd "$SLURM_SUBMIT_DIR"
# Slurm brings the limits of the login node, which are often low: for CPU time (t), memory (d, l, v), sizes of files (f),
# open files (n) and processes (u). Take as much as the node allows.
for limit in t d l v f n u; do
    ulimit -S "-$limit" hard
done

unset SLURM_JWT # a pass of the login node that soon ends; Slurm knows its own nodes

# One line that says what and how to mend it, and the end of the task.
tft_fail() {
    echo "[$(date '+%F %T')] error: $*" >&2
    # As `_end_for_good` in launcher/task.py.
    [ -z "${TFT_COMMAND:-}" ] || [ -n "${SLURM_RESTART_COUNT:-}" ] ||
        scontrol update JobId="${SLURM_ARRAY_JOB_ID:-}_${SLURM_ARRAY_TASK_ID:-}" Requeue=0 || :
    exit 2
}

tft_replica_group() {
    trap '' USR1 USR2 # the launcher's: to move to another node, and a time limit that is near
    [ -n "${SLURM_ARRAY_JOB_ID:-}" ] ||
        tft_fail "not in an array: submit with 'sbatch --array=0-3 …' for four replica groups"
    tft_may_come_back
    tft_outlive_first_node
    # pyxis names an unpacked image after its job and step. After a requeue, the old one may still be there, and would be in the way.
    [ -z "${SLURM_RESTART_COUNT:-}" ] || export ENROOT_FORCE_OVERRIDE=yes
    local run=${TFT_RUN:-tft-$SLURM_ARRAY_JOB_ID}
    tft_keep_logs "${TFT_OUTPUTS:-outputs}/torchft/$run" "${run}_$SLURM_ARRAY_TASK_ID"
    tft_activate
    local python
    python=$(tft_python)
    tft_run "$python" -m launcher.task "$@"
}

# A variable in the shell of the submission wins over the line `#SBATCH --requeue` of a job script.
tft_may_come_back() {
    local task=${SLURM_JOB_ID:-}
    [ -n "${SBATCH_NO_REQUEUE+set}" ] || return 0
    [ -z "${SLURM_ARRAY_JOB_ID:-}" ] || task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
    scontrol update JobId="$task" Requeue=1 || :
}

# With --no-kill, Slurm leaves a job its other nodes if one is lost, also if that was the first one, and this script with it. Nobody
# would train then, and the nodes would be paid for until the time limit. So they look whether the first one is still there.
tft_outlive_first_node() {
    [ "${SLURM_JOB_NUM_NODES:-1}" -gt 1 ] && [ $((${TFT_FEWEST_NODES:-0} + ${TFT_SPARE_NODES:-0})) -gt 0 ] || return 0
    until srun --no-kill --overlap --nodes=$((SLURM_JOB_NUM_NODES - 1)) --exclude="$SLURMD_NODENAME" \
        --ntasks-per-node=1 --cpu-bind=none --mpi=none bash -c \
        "$(declare -f tft_requeue_without); tft_requeue_without $SLURMD_NODENAME ${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"; do
        sleep 30 # Slurm may be away for a moment
    done </dev/null >/dev/null 2>&1 &
}

# Requeue the task $2 once it has lost the node $1. The nodes look one after the other, in case several are lost.
tft_requeue_without() {
    local first=$1 task=$2
    look() {
        local state left # none if the task waits already
        read -r state left < <(squeue --noheader --jobs="$task" --format='%T %N') && [ -n "$left" ] || return 0
        ! scontrol show hostnames "$left" | grep -qx "$first" || return 0
        # A task that ends, as when it is cancelled, shows only the nodes that are not ready yet.
        [ "$state" = RUNNING ] || sinfo --noheader --nodes="$first" --format=%t | grep -q ^down || return 0
        scontrol requeue "$task"
    }
    trap 'look; exit' TERM # Slurm ends the task if somebody has set its first node DOWN, and that can still say so
    # The first of these nodes polls every 30 s. The others take turns, so that together they add one query a minute.
    local delay=$((SLURM_PROCID ? 60 * SLURM_PROCID : 30))
    while sleep "$delay" & wait $!; do
        look
        delay=$((SLURM_PROCID ? 60 * (SLURM_NTASKS - 1) : 30))
    done
}

# Slurm opens a task's logs before any command runs, and older versions create no
# folders: it opens them in outputs/torchft/.slurm, and here they get a second name
# (hard link, or symbolic where the file system has none) in the run's own folder.
# Appending after a requeue goes to the same file. Where the run has a log of that
# name already, of another job's task, this one's words are appended to it.
tft_keep_logs() {
    local folder=$1 name=$2 fd stream target
    mkdir -p "$folder" || tft_fail "cannot create $folder: check that the file system is writable"
    for stream in out err; do
        [ "$stream" = out ] && fd=1 || fd=2
        target=$(readlink -f "/proc/$$/fd/$fd") || continue
        [ -f "$target" ] || continue # not a file: a terminal, a pipe, /dev/null
        [ "$target" -ef "$folder/$name.$stream" ] && continue
        if [ -e "$folder/$name.$stream" ]; then
            if [ "$stream" = out ]; then
                exec >>"$folder/$name.out"
            else
                exec 2>>"$folder/$name.err"
            fi
            continue
        fi
        ln "$target" "$folder/$name.$stream" 2>/dev/null ||
            ln -sf "$target" "$folder/$name.$stream" ||
            echo "log stays at $target: it could not be linked into $folder" >&2
    done
}

# `module` is a function, which only some shells hand on: not zsh, Jupyter and cron.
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
    set +eu # scripts of a site may fail on the way, and use variables that are not set
    command -v module >/dev/null || tft_find_module >/dev/null
    command -v module >/dev/null || tft_fail "TFT_MODULES is set, and this node has no 'module' command"
    for name in $TFT_MODULES; do
        module load "$name" || tft_fail "module $name cannot be loaded (TFT_MODULES)"
    done
    set -eu
}

# The environment of the tasks. Slurm brings the PATH of the submission.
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
            tft_fail "TFT_CONTAINER is set, and this node has no 'apptainer' command"
        [ -e "$TFT_CONTAINER" ] || tft_fail "no container image at $TFT_CONTAINER (TFT_CONTAINER)"
        [ -f "$environment/bin/activate" ] || return 0 # all is in the image
    elif [ -L "$environment/bin/python" ] && [ ! -e "$environment/bin/python" ]; then
        tft_fail "$environment needs $(readlink -m "$environment/bin/python"), which this node does not have:" \
            "make it with a Python that all nodes have (docs/cluster.md, Python)"
    fi
    if [ -f "$environment/bin/activate" ]; then
        # shellcheck disable=SC1091
        source "$environment/bin/activate"
    elif [ -x "$environment/bin/python" ]; then # one of conda, for example
        PATH=$(cd "$environment/bin" && pwd):$PATH
    else
        tft_fail "no virtual environment at $environment: run 'make setup' on the login node, or set TFT_ENV"
    fi
}

# As `is_for_pyxis` in launcher/node/image.py.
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

# Apptainer sets the PATH of the image. So an environment beside the image is not found by its name.
tft_python() {
    tft_has_apptainer_image || { echo python && return; }
    local environment=${TFT_ENV:-.env} found
    # shellcheck disable=SC2016
    found=$(tft_run sh -c 'for python; do
        "$python" -c "import importlib.util as of; exit(not of.find_spec(\"torchft\"))" 2>/dev/null && echo "$python" && break
    done; :' sh python python3 "$environment-image/bin/python" "$environment/bin/python") ||
        tft_fail "$TFT_CONTAINER does not start, for the reason above"
    [ -n "$found" ] ||
        tft_fail "no Python in $TFT_CONTAINER has torchft, and that of $environment does not run there (docs/containers.md)"
    echo "$found"
}

tft_run() {
    tft_has_apptainer_image || exec "$@"
    exec apptainer exec --nv --bind "$PWD" --pwd "$PWD" "$TFT_CONTAINER" "$@"
}
