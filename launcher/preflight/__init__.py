"""Reject a training configuration that would fail, before anything starts. Only one subprocess imports torch.

- `checks.py`: runs all checks in order
- `summary.py`: the labelled lines that describe a run
- `titan_config.py`: parses a config file as torchtitan does
- `config_type.py`: the static type of a parsed config
- `extra_fields.py`: the fields that the launcher adds to torchtitan's configuration
- `recipes.py`: torchtitan 0.4 recipes
- `user_modules.py`: makes the modules that a config names importable from the working directory
- `toml_errors.py`: explains TOML syntax errors
- `field_errors.py`: explains unknown fields and values of the wrong type
- `ignored_fields.py`: fields that the launcher rejects or ignores
- `defaults.py`: defaults that are derived from other values
- `batch_size.py`: derives the batch size from the number of replica groups
- `schedule_rules.py`: applies and checks ``--batch-schedule``
- `setting_rules.py`: invalid or unsupported combinations of settings
- `number_ranges.py`: the limits of numeric config fields
- `config_warnings.py`: valid values that are probably unintended
- `unused_settings.py`: launcher settings that have no effect on a run
- `data_rules.py`: checks the tokenizer and token files
- `resuming/`: compares the run with the checkpoint that it starts from
- `flag_lists.py`: selects, deduplicates and reads flags by field
- `packages.py`: checks the installed packages
- `torchtitan_check.py`: builds the model with torchtitan in a subprocess. Its rules, including those for model sizes,
  are in `launcher/train/titan/model_rules.py`
"""
