"""Optional ways to train: LocalSGD, DiLoCo, torchtitan's own step, torchtitan 0.4 recipes and the GPU check."""
