#!/usr/bin/env bash
#
# The job that `launcher doctor` submits. It tests one node, or two nodes and the network between them, and requests the
# same resources as a replica group.
#
#   doctor.sbatch http://HOST:PORT [SCRIPT]      the lighthouse address that nodes must reach, and the user's script
#
#SBATCH --job-name=tft-doctor
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --no-requeue

source "${TFT_KIT:-$SLURM_SUBMIT_DIR}/slurm/common.sh"

if [ "$1" = task ]; then
    shift
elif [ "$SLURM_NNODES" -gt 1 ]; then
    MASTER_ADDR=${TFT_NODE_ADDRESS:-$(hostname)}
    MASTER_PORT=$((20000 + SLURM_JOB_ID % 10000))
    export MASTER_ADDR MASTER_PORT
    # If one node fails, the other gets two more minutes to print its results.
    if ! tft_has_pyxis_image; then
        exec srun --quiet --kill-on-bad-exit=0 --wait=120 --cpu-bind=none \
            bash "${TFT_KIT:-.}/slurm/doctor.sbatch" task "$@"
    fi
fi
tft_activate
if tft_has_pyxis_image; then
    python -m launcher.tools.probe # node health can only be checked outside the image
    # On first use, the node has to load the entire image.
    exec timeout 1800 python -m launcher.node.image launcher.tools.probe "$@"
fi
python=$(tft_python)
tft_run timeout 600 "$python" -m launcher.tools.probe "$@"
