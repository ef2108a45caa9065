"""Train a small model with typical Lightning code."""

import sys

import lightning
import torch


class Model(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(16, 16)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        loss = self.layer(batch).square().mean()
        self.log("train_loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


folder = sys.argv[1]
checkpoint_callback = lightning.pytorch.callbacks.ModelCheckpoint(folder, every_n_train_steps=50, save_last=True)
data = torch.utils.data.DataLoader(torch.randn(4000, 16), batch_size=4)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_steps=400,
    callbacks=[checkpoint_callback],
    default_root_dir=folder,
    logger=False,
)
trainer.fit(Model(), data, ckpt_path="last" if "--resume" in sys.argv else None)
