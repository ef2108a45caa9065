"""Defaults and limits that the command line needs without importing the slow modules that use them."""

from typing import Final

#: Default of ``--hang-after``.
HANG_AFTER_SECONDS: Final = 900
#: Default of ``--hooks``.
HOOKS: Final = "on"
#: The first port that a new lighthouse tries.
LIGHTHOUSE_PORT: Final = 29510
#: Smallest vocabulary of a new tokenizer: one token for each byte, so that any text can be encoded, plus BOS and EOS.
MIN_VOCAB_SIZE: Final = 258
