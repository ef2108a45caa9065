"""Import this module before torch to make torch start faster.

It stubs out torch's compiler, which every optimizer would import, and the meta-tensor registrations. They take longer
to import than the rest of torch. It also makes garbage collection less frequent, because imports create no garbage.
"""

import gc
import sys
import types


class StubModule(types.ModuleType):
    """A module that has every attribute. Used as a decorator, it returns the function unchanged."""

    __path__ = ()

    def __getattr__(self, name: str) -> "StubModule":
        if name.startswith("__"):
            raise AttributeError(name)
        return StubModule(name)

    def __call__(self, function: object = None, *args: object, **kwargs: object) -> object:
        return function

    def __bool__(self) -> bool:
        return False


gc.set_threshold(100_000)
for name in ("torch._dynamo", "torch._dynamo.utils", "torch._meta_registrations"):
    sys.modules[name] = StubModule(name)
