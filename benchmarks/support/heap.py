"""Count the bytes that this process has allocated. Unlike its resident memory, they exclude gaps in the heap."""

import ctypes


class _Mallinfo(ctypes.Structure):
    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            "arena",
            "ordblks",
            "smblks",
            "hblks",
            "hblkhd",
            "usmblks",
            "fsmblks",
            "uordblks",
            "fordblks",
            "keepcost",
        )
    )


_mallinfo = ctypes.CDLL(None).mallinfo2
_mallinfo.restype = _Mallinfo


def allocated_bytes() -> int:
    """Return the bytes in use according to glibc's malloc. Python keeps its small objects elsewhere."""
    info = _mallinfo()
    return int(info.uordblks + info.hblkhd)
