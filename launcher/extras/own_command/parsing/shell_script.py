"""Read the shell script that a command runs, and parse the flags of programs such as torchrun and srun."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from launcher.common.errors import UsageError

#: Supported shells.
SHELLS = ("bash", "sh", "zsh", "dash", "ksh")
#: Matches the shebang line of a shell script.
SHEBANG = re.compile(r"#!.*\b(?:ba|z|da|k)?sh\b")
#: Matches a line that starts processes on all nodes of a job. Inside quotes, the program name counts only where a
#: command can start.
MULTI_NODE_LAUNCH_PATTERN = re.compile(
    r"""^(?!\s*(?:echo|printf|module)\b)(?:(?:[^#\n"']|"[^"\n]*"|'[^'\n]*')*?(?<![\w.$-])|[^#\n]*["';&|(]\s*)"""
    r"(?:srun|mpirun|mpiexec|orterun|prterun)(?![\w.-])",
    re.MULTILINE,
)
#: Matches the GPU count in a flag, such as ``gpus=8``, ``gpus-per-node=h100:8`` or ``gres=tmp:9,gpu:h100:8``.
GPU_COUNT_PATTERN = re.compile(r"(?:^gpus.*=|\bgpu\b:?)(?:[A-Za-z][\w.-]*(?::|$))?(\d*)")
#: Long names of the short resource flags of sbatch and srun.
SHORT_TO_LONG_FLAGS = {"G": "gpus", "N": "nodes", "n": "ntasks"}
#: Common flags of srun, torchrun, accelerate and deepspeed that take no value.
BOOLEAN_FLAGS = (
    *("cpu", "debug", "downcast-bf16", "enable-cpu-affinity", "module", "multi-gpu", "no-python", "quiet", "m"),
    *("same-network", "use-deepspeed", "use-fsdp", "use-megatron-lm", "use-parallelism-config", "use-env"),
    *("standalone", "run-path", "virtual-local-rank", "force-multi", "no-ssh", "no-local-rank", "exact", "exclusive"),
    *("kill-on-bad-exit", "label", "no-kill", "overcommit", "overlap", "pty", "unbuffered", "verbose", *"KOklsuv"),
)


def script_index(words: Sequence[str]) -> int:
    """Return the index of a shell's script or ``-c`` text, or 0 without a shell."""
    position = 1 if os.path.basename(words[0]) in SHELLS else 0
    while position and words[position:] and words[position].startswith(("-", "+")):
        flag = words[position]
        position += 2 if re.fullmatch(r"[-+]\w*o", flag) else 1  # -o takes an option name.
        if re.fullmatch(r"-\w*c", flag):  # The script text follows.
            break
    return position


def read_script_text(words: Sequence[str]) -> str:
    """Return the ``-c`` text or the shell script that ``words`` runs, or ""."""
    position = script_index(words)
    if not words[position:]:
        return ""
    if position and re.fullmatch(r"-\w*c", words[position - 1]):
        return words[position]
    try:
        with open(words[position], errors="replace") as file:
            first_line = file.readline(200)
            return first_line + file.read() if position or SHEBANG.match(first_line) else ""
    except OSError:
        return ""


@dataclass(frozen=True, slots=True)
class ParsedFlags:
    """The flags of sbatch, or of a program that runs another command, such as torchrun or srun."""

    values: Mapping[str, str]
    """Flag values by name, with hyphens for underscores. A flag without a value maps to an empty string."""
    program: Sequence[str] = ()
    """The wrapped command and its arguments."""

    @classmethod
    def parse(cls, words: Sequence[str]) -> ParsedFlags:
        """Split ``words`` into flags and the wrapped command, guessing which flags take a value."""
        values: dict[str, str] = {}
        name = ""  # The flag that is waiting for its value.
        for index, word in enumerate(words):
            if flag := re.match(r"--([^=]+)(=?)(.*)|-(\w)(.*)", word):
                long_name, equals_sign, long_value, short_name, short_value = flag.groups(default="")
                name = (long_name or SHORT_TO_LONG_FLAGS.get(short_name, short_name)).replace("_", "-")
                values[name] = long_value or short_value
                is_complete = values[name] or equals_sign or name in BOOLEAN_FLAGS
                if is_complete:
                    name = ""
            elif not name or word.endswith((".py", ".sh")):
                return cls(values, words[index:])
            else:
                values[name] = word
                name = ""
        return cls(values)

    def number(self, name: str) -> int:
        """Return a flag's integer value (for a range, its maximum), or 0 if it is absent."""
        return parse_positive_int(self.values[name].rpartition("-")[2], f"--{name}") if name in self.values else 0

    def requested_resources(self) -> tuple[int, int, int]:
        """Return ``(maximum nodes, tasks per node, GPUs per node)``, by default (1, 0, 0)."""
        tasks = self.number("ntasks")
        tasks_per_node = self.number("ntasks-per-node")
        nodes = self.number("nodes")
        if not nodes:
            nodes = _divide_rounding_up(tasks, tasks_per_node) if tasks and tasks_per_node else 1
        if not tasks_per_node:
            tasks_per_node = _divide_rounding_up(tasks, nodes)
        shares = {"gpus-per-node": 1.0, "gres": 1.0, "gpus": 1 / nodes, "gpus-per-task": tasks_per_node or 1}
        for name in shares:
            if match := name in self.values and GPU_COUNT_PATTERN.search(f"{name}={self.values[name]}"):
                return nodes, tasks_per_node, math.ceil(int(match[1] or 1) * shares[name])
        return nodes, tasks_per_node, 0


def _divide_rounding_up(total: int, divisor: int) -> int:
    return (total + divisor - 1) // divisor


def parse_positive_int(text: str, flag: str) -> int:
    if not text.isdecimal() or not int(text):
        raise UsageError(f"{flag} is {text or 'empty'}; expected a positive integer")
    return int(text)


def override_flags(words: Sequence[str], flags: Mapping[str, str]) -> list[str]:
    """Put ``flags`` in front of the arguments, and remove flags of the same names.

    The arguments of a wrapped command, such as the one that srun runs, are unchanged. The overridden flags must take a
    value, because the word after one without ``=`` is removed too.
    """

    def is_overridden(word: str) -> bool:
        return word.lstrip("-").partition("=")[0].replace("_", "-") in names

    names = {name.replace("_", "-") for name in flags}
    wrapper_args = words[: len(words) - len(ParsedFlags.parse(words).program)]
    kept = []
    is_overridden_value = False
    for word in wrapper_args:
        if not is_overridden(word) and not is_overridden_value:
            kept.append(word)
        is_overridden_value = is_overridden(word) and "=" not in word
    return [*(f"--{name}={text}" for name, text in flags.items()), *kept, *words[len(wrapper_args) :]]
