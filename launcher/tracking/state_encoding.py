"""Convert the state of a run to JSON data and back.

The data may come from another user, so decoding only fills in the fields of the state's own classes, and runs none of
their code. It may also come from another version of the kit: classes are found by name, wherever they are defined, a
missing field gets its default, and an unknown field is ignored.

Scalars and lists stand for themselves. Any other value becomes an object whose only key names its type.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import sys
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import Any

from launcher.common.events import as_line, parse_event
from launcher.common.events.event_types import Event
from launcher.run.manifest import Manifest

#: The modules and packages that define the dataclasses, named tuples and enums of a state.
STATE_MODULES = (
    "launcher.common.events",
    "launcher.common.protocol.exit_causes",
    "launcher.data.batch_schedule",
    "launcher.run.loss_trend",
    "launcher.tracking.state",
)
_SCALARS = frozenset({type(None), bool, int, float, str})
_COLLECTIONS: Mapping[str, type] = {"tuple": tuple, "set": set, "frozenset": frozenset}
_MAPPINGS: Mapping[str, type] = {"dict": dict, "Counter": Counter}


def encode(value: object) -> dict[str, Any]:
    """Return ``value`` as JSON data. Raises TypeError if it contains a type that `decode` could not restore."""
    encoder = _Encoder()
    return {"value": encoder.encode(value), "objects": encoder.objects}


def decode(data: Mapping[str, Any], manifest: Manifest) -> Any:
    """Restore an encoded value, which does not contain its run's manifest."""
    return _Decoder(data["objects"], manifest).decode(data["value"])


@functools.cache
def state_classes() -> Mapping[str, Any]:
    """Return the classes of a state by name. Their modules were imported along with `RunState`."""
    classes = {}
    for module_name, module in sys.modules.copy().items():
        if module_name.startswith(STATE_MODULES):
            for name, member in vars(module).items():
                if isinstance(member, type) and member.__module__ == module_name and _is_plain_data(member):
                    classes[name] = member
    return classes


def _is_plain_data(cls: type) -> bool:
    return not issubclass(cls, Event) and (dataclasses.is_dataclass(cls) or issubclass(cls, tuple | enum.Enum))


class _Encoder:
    def __init__(self) -> None:
        self.objects: list[dict[str, Any]] = []
        """The fields of each dataclass instance. An instance is stored once, because it may be shared."""
        self._indices: dict[int, int] = {}

    def encode(self, value: Any) -> Any:
        cls = type(value)
        name = cls.__name__
        if cls in _SCALARS:
            return value
        if cls is list:
            return self._encode_all(value)
        if name in _COLLECTIONS:
            return {name: self._encode_all(value)}
        if name in _MAPPINGS:
            return {name: [self._encode_all(value), self._encode_all(value.values())]}
        if cls is deque:
            return {name: [self._encode_all(value), value.maxlen]}
        if cls is Manifest:
            return {name: None}
        if isinstance(value, Event):
            return {"Event": as_line(value)}

        if state_classes().get(name) is not cls:
            raise TypeError(f"the state of a run cannot contain a {cls.__module__}.{name}")
        if isinstance(value, enum.Enum):
            return {name: value.name}
        if issubclass(cls, tuple):
            return {name: dict(zip(value._fields, self._encode_all(value), strict=True))}
        return {name: self._store_object(value)}

    def _encode_all(self, values: Iterable[Any]) -> list[Any]:
        return [value if type(value) in _SCALARS else self.encode(value) for value in values]

    def _store_object(self, value: Any) -> int:
        if id(value) not in self._indices:
            fields = {field.name: self.encode(getattr(value, field.name)) for field in dataclasses.fields(value)}
            self._indices[id(value)] = len(self.objects)
            self.objects.append(fields)
        return self._indices[id(value)]


class _Decoder:
    def __init__(self, objects: list[dict[str, Any]], manifest: Manifest) -> None:
        self._objects = objects
        self._manifest = manifest
        self._restored: dict[int, object] = {}

    def decode(self, data: Any) -> Any:
        if type(data) in _SCALARS:
            return data
        if type(data) is list:
            return self._decode_all(data)

        [(name, content)] = data.items()
        if name in _COLLECTIONS:
            return _COLLECTIONS[name](self._decode_all(content))
        if name in _MAPPINGS:
            keys, values = map(self._decode_all, content)
            return _MAPPINGS[name](dict(zip(keys, values, strict=True)))
        if name == "deque":
            items, max_length = content
            return deque(self._decode_all(items), max_length)
        if name == "Manifest":
            return self._manifest
        if name == "Event":
            return parse_event(content.encode())

        cls = state_classes()[name]
        if issubclass(cls, enum.Enum):
            return cls[content]
        if issubclass(cls, tuple):
            return self._restore_named_tuple(cls, content)
        if content not in self._restored:
            self._restored[content] = self._restore_object(cls, self._objects[content])
        return self._restored[content]

    def _decode_all(self, items: Iterable[Any]) -> list[Any]:
        return [item if type(item) in _SCALARS else self.decode(item) for item in items]

    def _restore_named_tuple(self, cls: Any, fields: Mapping[str, Any]) -> object:
        return cls(**{name: self.decode(fields[name]) for name in cls._fields if name in fields})

    def _restore_object(self, cls: Any, fields: Mapping[str, Any]) -> object:
        instance = object.__new__(cls)
        for field in dataclasses.fields(cls):
            value = self.decode(fields[field.name]) if field.name in fields else _default_of(field)
            object.__setattr__(instance, field.name, value)
        return instance


def _default_of(field: dataclasses.Field[Any]) -> object:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    if field.default is dataclasses.MISSING:
        raise TypeError(f"the field {field.name} is missing, and has no default")
    return field.default
