"""What NVIDIA says about each Xid: an error that the driver of a GPU reports.

The table follows the column "Immediate Action" of `CATALOG_URL`, for A100 and newer GPUs. Nobody else has a list of these
numbers.
"""

from __future__ import annotations

import enum

CATALOG_URL = "https://docs.nvidia.com/deploy/xid-errors/analyzing-xid-catalog.html"


class XidAdvice(enum.Enum):
    """What to do, in words."""

    IGNORE = "ignore it"
    WATCH = "ignore it for now, and tell the administrators if it comes again"
    CHECK_PROGRAM = "a program causes this more often than a GPU: look at kernels of your own"
    RESTART = "the program has to start again, and the GPU works on"
    LEAVE = "the GPU works on, but its memory begins to fail, and it needs a reset: replica groups leave this node"
    RESET = "the GPU needs a reset or a repair: tell the administrators"


#: Of what the driver clears away when a process has ended in the middle of its work: another error comes before it.
CLEANUP_XID = 45
#: Any other number, also one that is not in the catalog yet, means `Advice.RESET`.
_XIDS_BY_ADVICE = {
    # 43 and 45 follow another error, and 154 sums up another one. With 63, memory will be remapped, which does no harm.
    # 162 and 163 tell of power smoothing.
    XidAdvice.IGNORE: [14, 43, CLEANUP_XID, 63, 106, 107, 108, 154, 162, 163],
    # "IGNORE", and then "CONTACT_SUPPORT", "INVESTIGATE_SW" and the like
    XidAdvice.WATCH: [37, 38, 44, 66, 67, 92, 93, 121, 137, 141, 152, 153, 157, 160, 161],
    # "RESTART_APP", and then "CHECK_APP/CUDA", or a workflow that begins with the program
    XidAdvice.CHECK_PROGRAM: [11, 13, 25, 31, 32, 69, 80],
    # "RESTART_APP", and then "CONTACT_SUPPORT" and the like
    XidAdvice.RESTART: [
        *(8, 39, 40, 41, 60, 68, *range(70, 73), 75, 76, 77, *range(82, 87), 88, 89, 94),
        *(*range(96, 106), *range(126, 136), 139),
    ],
    # "RESET_GPU", while programs go on
    XidAdvice.LEAVE: [64],
}
_ADVICE_BY_XID = {number: advice for advice, numbers in _XIDS_BY_ADVICE.items() for number in numbers}


def xid_advice(xid: int) -> XidAdvice:
    """What to do when a GPU has reported this error."""
    return _ADVICE_BY_XID.get(xid, XidAdvice.RESET)
