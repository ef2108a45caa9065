"""The static type of a parsed torchtitan config, which includes the launcher's extra fields.

torchtitan builds the real class at run time (`extra_fields.py`). Use `JobConfig` only in annotations. Importing this
module does not load torchtitan.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torchtitan.config import job_config

    from launcher.config.extra_fields import ExtraDebugFields, ExtraModelFields, ExtraTrainingFields

    class Model(job_config.Model, ExtraModelFields): ...

    class Training(job_config.Training, ExtraTrainingFields): ...

    class Debug(job_config.Debug, ExtraDebugFields): ...

    class FaultTolerance(job_config.FaultTolerance):
        """With LocalSGD and DiLoCo, torchtitan's ``components.ft.config`` adds these fields."""

        sync_steps: int
        fragment_sync_delay: int
        fragment_update_alpha: float
        should_quantize: bool

    class JobConfig(job_config.JobConfig):
        model: Model
        training: Training
        debug: Debug
        fault_tolerance: FaultTolerance
        recipe: Any
        """torchtitan 0.5's config, which only `launcher.train.extras.recipes` sets and reads."""
        ignored: list[str]
        """The fields that have no effect on a recipe, which that package also sets."""

else:
    JobConfig = object
