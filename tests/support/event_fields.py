"""List the fields that an event class declares."""

from __future__ import annotations

from launcher.common.events.event_types import DeclaredEvent


def declared_fields(event_type: type[DeclaredEvent], except_from: type | None = None) -> dict[str, bool]:
    """Map each field of the class and its bases, other than ``except_from``, to whether it is required."""
    classes = event_type.__mro__[: event_type.__mro__.index(DeclaredEvent)]
    return {
        name: name not in vars(cls)["DEFAULTS"]
        for cls in reversed(classes)
        if cls is not except_from
        for name in cls.__annotations__
    }
