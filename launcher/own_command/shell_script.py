"""The shell script that a command runs, and flags of programs that run others."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from launcher.common.errors import UsageError

#: Programs that run such a script, and how one begins that runs by itself.
SHELLS, SHEBANG = ("bash", "sh", "zsh", "dash", "ksh"), re.compile(r"#!.*\b(?:ba|z|da|k)?sh\b")
#: A line that starts processes on all nodes of a job. Between quotes, the program must stand where a command can begin.
MULTI_NODE_LAUNCH_PATTERN = re.compile(
    r"""^(?!\s*(?:echo|printf|module)\b)(?:(?:[^#\n"']|"[^"\n]*"|'[^'\n]*')*?(?<![\w.$-])|[^#\n]*["';&|(]\s*)"""
    r"(?:srun|mpirun|mpiexec|orterun|prterun)(?![\w.-])",
    re.MULTILINE,
)
#: GPUs in a flag, such as ``gpus=8``, ``gpus-per-node=h100:8``, ``gres=tmp:9,gpu:h100:8``.
GPU_COUNT_PATTERN = re.compile(r"(?:^gpus.*=|\bgpu\b:?)(?:[A-Za-z][\w.-]*(?::|$))?(\d*)")
#: Short flags of sbatch and srun that say how much they want.
SHORT_TO_LONG_FLAGS = {"G": "gpus", "N": "nodes", "n": "ntasks"}
#: Common flags without a value, also of torchrun, accelerate and deepspeed.
BOOLEAN_FLAGS = (
    *("cpu", "debug", "downcast-bf16", "enable-cpu-affinity", "module", "multi-gpu", "no-python", "quiet", "m"),
    *("same-network", "use-deepspeed", "use-fsdp", "use-megatron-lm", "use-parallelism-config", "use-env"),
    *("standalone", "run-path", "virtual-local-rank", "force-multi", "no-ssh", "no-local-rank", "exact", "exclusive"),
    *("kill-on-bad-exit", "label", "no-kill", "overcommit", "overlap", "pty", "unbuffered", "verbose", *"KOklsuv"),
)


def script_index(words: Sequence[str]) -> int:
    """Position of the script, or of its text, in a command that is a script or begins with a shell."""
    at = 1 if os.path.basename(words[0]) in SHELLS else 0
    while at and words[at:] and words[at].startswith(("-", "+")):
        flag = words[at]
        at += 2 if re.fullmatch(r"[-+]\w*o", flag) else 1  # with the name of an option
        if re.fullmatch(r"-\w*c", flag):  # the text itself follows
            break
    return at


def read_script_text(words: Sequence[str]) -> str:
    """Text of the script that this command runs in a shell; empty: it runs none."""
    at = script_index(words)
    if not words[at:]:
        return ""
    if at and re.fullmatch(r"-\w*c", words[at - 1]):
        return words[at]
    try:
        with open(words[at], errors="replace") as file:
            begin = file.readline(200)
            return begin + file.read() if at or SHEBANG.match(begin) else ""
    except OSError:
        return ""


@dataclass(frozen=True, slots=True)
class ParsedFlags:
    """Flags of a program that runs another one, as torchrun and srun, and flags of sbatch."""

    values: Mapping[str, str]
    """By their long names. Those without a value have an empty one."""
    program: Sequence[str] = ()
    """The other program, with its own flags."""

    @classmethod
    def parse(cls, words: Sequence[str]) -> ParsedFlags:
        found: dict[str, str] = {}
        name = ""
        for number, word in enumerate(words):
            if flag := re.match(r"--([^=]+)(=?)(.*)|-(\w)()(.*)", word):
                name = (flag[1] or SHORT_TO_LONG_FLAGS.get(flag[4], flag[4])).replace("_", "-")
                found[name] = flag[3] or flag[6] or ""
                name = "" if found[name] or flag[2] or name in BOOLEAN_FLAGS else name
            elif not name or word.endswith((".py", ".sh")):
                return cls(found, words[number:])
            else:
                found[name] = word
                name = ""
        return cls(found)

    def number(self, name: str) -> int:
        """Number in a flag; 0: the flag is not there."""
        return parse_positive_int(self.values[name].rpartition("-")[2], f"--{name}") if name in self.values else 0

    def requested_resources(self) -> tuple[int, int, int]:
        """For how much sbatch or srun is asked: nodes (the most), and tasks and GPUs on each (0: that is not said)."""
        tasks, on_each = self.number("ntasks"), self.number("ntasks-per-node")
        nodes = self.number("nodes") or -(-tasks // (on_each or tasks or 1)) or 1
        on_each = on_each or -(-tasks // nodes)
        shares = {"gpus-per-node": 1.0, "gres": 1.0, "gpus": 1 / nodes, "gpus-per-task": on_each or 1}
        for name in shares:
            if found := name in self.values and GPU_COUNT_PATTERN.search(f"{name}={self.values[name]}"):
                return nodes, on_each, math.ceil(int(found[1] or 1) * shares[name])
        return nodes, on_each, 0


def parse_positive_int(text: str, flag: str) -> int:
    """A number that somebody has typed for a flag."""
    if not text.isdecimal() or not int(text):
        raise UsageError(f"{flag} is {text or 'nothing'}: give a number")
    return int(text)


def override_flags(words: Sequence[str], flags: Mapping[str, str]) -> list[str]:
    """Words behind a program that runs another one, with these flags in place of typed ones."""

    def is_typed(word: str) -> bool:
        return word.lstrip("-").partition("=")[0].replace("_", "-") in names

    names = {name.replace("_", "-") for name in flags}
    own = words[: len(words) - len(ParsedFlags.parse(words).program)]
    values = {number + 1 for number, word in enumerate(own) if is_typed(word) and "=" not in word}
    kept = [word for number, word in enumerate(own) if number not in values and not is_typed(word)]
    return [*(f"--{name}={text}" for name, text in flags.items()), *kept, *words[len(own) :]]
