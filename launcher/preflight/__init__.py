"""Refuses a training that would fail, before anything starts. Without torch, but for one process.

- `checks.py`: all checks, in their order
- `titan_config.py`: reads a config file as torchtitan does; `extra_fields.py`: what this kit adds to it;
  `recipes.py`: a recipe of torchtitan 0.4 in its place
- `toml_errors.py`, `field_errors.py`: what is wrong with its lines, its names and its values
- `ignored_fields.py`: fields that this kit refuses or has no use for; `defaults.py`: values that nobody has chosen
- `setting_rules.py`: limits of this kit; `config_warnings.py`: values that do something else than most people mean
- `data_rules.py`: tokenizer and token files; `packages.py`: installed packages
- `torchtitan_check.py`: starts a process in which torchtitan builds the model. What that finds, also of the sizes of a
  model, is in `launcher/train/titan/model_rules.py`
"""
