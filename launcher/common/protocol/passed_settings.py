"""The ranks' typed view of the settings that `launcher/config/settings.py` declares with ``to_ranks=True``.

The fields are generated, because mypy must see them and the hooks cannot import pydantic. Do not edit them.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True, kw_only=True)
class PassedSettings:
    # Generated below this line: REWRITE_GOLDEN=1 pytest tests/unit/config/test_declaration.py
    sums: str = field(default="", metadata={"variable": "TFT_SUMS"})
    compare_every: int = field(default=0, metadata={"variable": "TFT_COMPARE_EVERY"})
    max_skipped_steps: int = field(default=0, metadata={"variable": "TFT_MAX_SKIPPED_STEPS"})
    keep_every: int = field(default=0, metadata={"variable": "TFT_KEEP_EVERY"})
    start_wait: float = field(default=0.0, metadata={"variable": "TFT_START_WAIT"})
    min_replicas: int = field(default=1, metadata={"variable": "TFT_MIN_REPLICAS"})
    trust_local_users: str = field(default="off", metadata={"variable": "TFT_TRUST_LOCAL_USERS"})
    restarts: int = field(default=0, metadata={"variable": "TFT_RESTARTS"})
    min_step_seconds: float = field(default=0.0, metadata={"variable": "TFT_MIN_STEP_SECONDS"})
    quorum_each_step: bool = field(default=False, metadata={"variable": "TFT_QUORUM_EACH_STEP"})
