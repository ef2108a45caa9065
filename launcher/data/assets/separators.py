"""Finds what stands between two texts of a file, if nobody has named it: the model would learn all of them as one
text."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

#: Characters of a file in which separators are looked for.
SAMPLE_CHARS = 1 << 20
#: Special tokens that people put between texts.
SPECIAL_TOKEN_PATTERN = re.compile(
    r"<\|[\w .-]{1,40}\|>|</?s>|<eo[a-z]>|<EO[A-Z]>|<end_?of_?\w{1,10}>|\[EO[A-Z]\]|\[SEP\]"
)
#: A line of one sign, such as `=====`.
RULE_LINE_PATTERN = re.compile(r"\n([=#*_~%-])\1{2,}(?=\n)")
#: Fewer lines are no pattern.
MIN_RULE_LINES = 3


def separator_warning(text: str, special_tokens: Collection[str], *, is_plain_text: bool) -> str:
    """What the user is told of a separator; empty if there is none.

    Args:
        text: how a file begins.
        meant: special tokens that are taken for such.
        are_lines: whether this is plain text, where a line of signs may stand between two texts.
    """
    marks = Counter[str](SPECIAL_TOKEN_PATTERN.findall(text))
    if is_plain_text:
        rules = Counter(rule[0].strip() for rule in RULE_LINE_PATTERN.finditer(text))
        marks.update({rule: count for rule, count in rules.items() if count >= MIN_RULE_LINES})
    for mark in special_tokens:
        del marks[mark]
    if not marks:
        return ""

    ((mark, count),) = marks.most_common(1)
    times = "once" if count == 1 else f"{count:,} times"
    return (
        f"{mark} stands {times} in the text, and the model learns it as text. If it stands between two texts, add "
        f"--separator '{mark}'; if it is a token of the tokenizer, --special-tokens"
    )
