"""Train a small GPT-2 with typical code for the transformers Trainer."""

import sys

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

folder = sys.argv[1]
set_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=16, n_layer=1, n_head=2))
tokens = torch.randint(0, 64, (64, 16))
arguments = TrainingArguments(folder, max_steps=400, save_steps=50, logging_steps=10, use_cpu=True, report_to=[])
trainer = Trainer(model, arguments, train_dataset=[{"input_ids": each, "labels": each} for each in tokens])
trainer.train(resume_from_checkpoint=get_last_checkpoint(folder) if "--resume" in sys.argv else None)
