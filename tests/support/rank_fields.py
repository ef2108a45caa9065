"""Generate the fields of `PassedSettings` from the declarations of the settings."""

from pathlib import Path
from typing import Literal, get_origin

from launcher.common.protocol import passed_settings
from launcher.config.settings import DECLARATIONS, RANK_SETTINGS, VARIABLES, Settings
from tests.support.golden import assert_matches_golden

MARKER = "    # Generated below this line: REWRITE_GOLDEN=1 pytest tests/unit/config/test_declaration.py\n"
#: The types as which a rank can parse each type of setting. A rank parses a variable as the type of its default.
PARSED_TYPES = {str: [str], bool: [bool], int: [int, float], float: [float]}


def format_field(name: str) -> str:
    default = DECLARATIONS[name].rank_default
    declared_type = Settings.model_fields[name].annotation
    if get_origin(declared_type) is Literal:
        declared_type = type(Settings.model_fields[name].default)
    is_parsable = type(default) in PARSED_TYPES.get(declared_type, [])
    assert is_parsable, f"the rank setting {name} must be a str, int, float or bool, with a default of that type"

    literal = f'"{default}"' if isinstance(default, str) else default
    metadata = f'{{"variable": "{VARIABLES[name]}"}}'
    return f"    {name}: {type(default).__name__} = field(default={literal}, metadata={metadata})\n"


def assert_rank_fields_are_current() -> None:
    """Compare `PassedSettings` with the declarations. With REWRITE_GOLDEN=1, regenerate it first."""
    path = Path(passed_settings.__file__)
    header, _ = path.read_text().split(MARKER)
    assert_matches_golden(path, header + MARKER + "".join(map(format_field, RANK_SETTINGS)))
