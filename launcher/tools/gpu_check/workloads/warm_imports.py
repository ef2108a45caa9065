"""Import torch and torchtitan for the device in ``TFT_DEVICE``, so that ranks forked afterwards start immediately."""

from launcher.common.protocol.rank_settings import RankSettings
from launcher.train import trainer

trainer.load_torchtitan(RankSettings.from_env())
