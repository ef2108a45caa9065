#!/usr/bin/env bash
#
# The job that `launcher gpu-check` submits. It has the resources, limits and environment of a replica group's node.
#
#   gpu-check.sbatch REQUEST      the checks and their options, as JSON
#
#SBATCH --job-name=tft-gpu-check
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --no-requeue

source "${TFT_KIT:-$SLURM_SUBMIT_DIR}/slurm/common.sh"

tft_activate
if tft_has_pyxis_image; then
    exec python -m launcher.node.image launcher.tools.gpu_check.suite "$@"
fi
python=$(tft_python)
tft_run "$python" -m launcher.tools.gpu_check.suite "$@"
