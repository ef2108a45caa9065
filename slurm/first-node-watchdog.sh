# shellcheck shell=bash
#
# Requeue a task that has lost its first node. common.sh sources this file.
#
# With --no-kill, a job keeps its other nodes when one is lost, even if that is the first node, which runs the job script.
# The job would then hold idle nodes until its time limit. To prevent that, the other nodes watch the first node.

# Start the watchdog in the background, if this task can continue without some of its nodes.
tft_outlive_first_node() {
    if [ "${SLURM_JOB_NUM_NODES:-1}" -le 1 ]; then
        return
    fi
    if [ "${TFT_FEWEST_NODES:-0}" -eq 0 ] && [ "${TFT_SPARE_NODES:-0}" -eq 0 ]; then
        return
    fi
    local functions task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
    functions=$(declare -f tft_requeue_without tft_requeue_if_lost)
    until srun --no-kill --overlap --nodes=$((SLURM_JOB_NUM_NODES - 1)) --exclude="$SLURMD_NODENAME" \
        --ntasks-per-node=1 --cpu-bind=none --mpi=none \
        bash -c "$functions; tft_requeue_without $SLURMD_NODENAME $task"; do
        sleep 30 # Slurm may be briefly unavailable
    done </dev/null >/dev/null 2>&1 &
}

# Watch task $2, and requeue it when it has lost node $1. Every remaining node runs this, in case several nodes are lost.
tft_requeue_without() {
    local first=$1 task=$2
    # The first of these nodes polls every 30 s. The others take turns, so that together they add one query a minute.
    local delay=30 interval=30
    if [ "$SLURM_PROCID" -gt 0 ]; then
        delay=$((60 * SLURM_PROCID))
        interval=$((60 * (SLURM_NTASKS - 1)))
    fi

    # If the first node is set to DOWN while it is still reachable, Slurm terminates the task. Check once more then.
    trap 'tft_requeue_if_lost "$first" "$task"; exit' TERM
    while sleep "$delay" & wait $!; do
        tft_requeue_if_lost "$first" "$task"
        delay=$interval
    done
    tft_requeue_if_lost "$first" "$task" # Slurm may signal `sleep` first, which ends the loop before the trap can run.
}

# Query Slurm once, and requeue task $2 if it has lost node $1.
tft_requeue_if_lost() {
    local first=$1 task=$2 state nodes
    read -r state nodes <<<"$(squeue --noheader --jobs="$task" --format='%T %N')"
    if [ -z "$nodes" ]; then # the task is already pending, or the query failed
        return 0
    fi
    if scontrol show hostnames "$nodes" | grep -qx "$first"; then
        return 0
    fi
    # A completing task, such as a cancelled one, lists only the nodes that have not finished yet.
    if [ "$state" != RUNNING ] && ! sinfo --noheader --nodes="$first" --format=%t | grep -q ^down; then
        return 0
    fi
    # If this watchdog outlived a requeue, the task has already restarted without that node.
    if [[ $(scontrol show job "$task") =~ Restarts=([0-9]+) ]]; then
        if [ "${BASH_REMATCH[1]}" -gt "${SLURM_RESTART_COUNT:-0}" ]; then
            return 0
        fi
    fi
    scontrol requeue "$task"
}
