"""Recommended actions for Xids, the error codes that NVIDIA's GPU driver reports.

The table follows the "Immediate Action" column of `CATALOG_URL` for A100 and later GPUs. No other module lists Xids.
"""

from __future__ import annotations

import enum

CATALOG_URL = "https://docs.nvidia.com/deploy/xid-errors/analyzing-xid-catalog.html"


class XidAdvice(enum.Enum):
    """The recommended response to an Xid. The values are shown to users."""

    IGNORE = "ignore it"
    WATCH = "ignore it for now, but notify the administrators if it recurs"
    CHECK_PROGRAM = "this is more often a software bug than a GPU fault; check your custom kernels"
    RESTART = "the program must restart, but the GPU remains usable"
    LEAVE = "the GPU still works, but its memory is failing and it needs a reset; replica groups leave this node"
    RESET = "the GPU needs a reset or a repair; notify the administrators"


#: Reported when the driver cleans up after a process that exited with work in flight. It follows another error.
CLEANUP_XID = 45
#: Any Xid that is not listed, including one that is not in the catalog yet, maps to `XidAdvice.RESET`.
_XIDS_BY_ADVICE = {
    # 43 and 45 follow another error, and 154 summarizes another error. 63 announces a harmless memory remapping. 162
    # and 163 report power smoothing.
    XidAdvice.IGNORE: [14, 43, CLEANUP_XID, 63, 106, 107, 108, 154, 162, 163],
    # "IGNORE", followed by "CONTACT_SUPPORT", "INVESTIGATE_SW" or similar
    XidAdvice.WATCH: [37, 38, 44, 66, 67, 92, 93, 121, 137, 141, 152, 153, 157, 160, 161],
    # "RESTART_APP", followed by "CHECK_APP/CUDA" or a workflow that starts with the application
    XidAdvice.CHECK_PROGRAM: [11, 13, 25, 31, 32, 69, 80],
    # "RESTART_APP", followed by "CONTACT_SUPPORT" or similar
    XidAdvice.RESTART: [
        *(8, 39, 40, 41, 60, 68, *range(70, 73), 75, 76, 77, *range(82, 87), 88, 89, 94),
        *(*range(96, 106), *range(126, 136), 139),
    ],
    # "RESET_GPU", although applications keep running
    XidAdvice.LEAVE: [64],
}
_ADVICE_BY_XID = {number: advice for advice, numbers in _XIDS_BY_ADVICE.items() for number in numbers}


def xid_advice(xid: int) -> XidAdvice:
    return _ADVICE_BY_XID.get(xid, XidAdvice.RESET)
