"""Detect document separators that the user did not declare, which would make a file one long document."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

#: Number of characters at the start of a file that are searched for separators.
SAMPLE_CHARS = 1 << 20
#: Special tokens that are commonly used as document separators.
SPECIAL_TOKEN_PATTERN = re.compile(
    r"<\|[\w .-]{1,40}\|>|</?s>|<eo[a-z]>|<EO[A-Z]>|<end_?of_?\w{1,10}>|\[EO[A-Z]\]|\[SEP\]"
)
#: Matches a line that repeats one symbol, such as `=====`.
RULE_LINE_PATTERN = re.compile(r"\n([=#*_~%-])\1{2,}(?=\n)")
#: A rule line must occur this often to count as a separator.
MIN_RULE_LINES = 3


def separator_warning(text: str, special_tokens: Collection[str], *, is_plain_text: bool) -> str:
    """Return a warning about the most frequent possible separator, if any.

    Args:
        text: The start of the file's text.
        special_tokens: Tokens to ignore because they will be encoded as special tokens.
        is_plain_text: Whether rule lines, such as `=====`, may also be separators.
    """
    marks: Counter[str] = Counter(SPECIAL_TOKEN_PATTERN.findall(text))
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
        f"{mark} occurs {times} in the input and will be learned as plain text. If it separates documents, add "
        f"--separator '{mark}'; if it is a special token of the tokenizer, add --special-tokens"
    )
