"""Rejects an explicit `if_version=None`, which reads like "absent" but disables the condition.

`None` is also the default, so only a wrapper can see whether the caller passed it.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

MESSAGE = (
    "if_version=None is not a condition: "
    "pass ringkv.ABSENT to require a missing key, or use update(); "
    "for no condition, omit if_version or pass ringkv.UNCONDITIONAL"
)


def reject_none(function: Callable[P, T]) -> Callable[P, T]:
    """Decorates a function that has the keyword-only parameter `if_version`."""

    # Not `async`, even for a coroutine function, so that the traceback has the line of the call.
    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        # `dataclasses.replace` passes every field, including the defaults.
        if is_none(kwargs) and sys._getframe(1).f_globals.get("__name__") != "dataclasses":
            raise ValueError(MESSAGE)
        return function(*args, **kwargs)

    if inspect.iscoroutinefunction(function):
        mark_coroutine_function(wrapper)
    return wrapper


def is_none(arguments: Mapping[str, Any]) -> bool:
    """Whether `if_version=None` is all that these keyword arguments say about a condition."""
    return arguments.get("if_version", 0) is None and not arguments.get("if_absent")


def reject_none_field(cls: type[T]) -> type[T]:
    """Decorates a dataclass that has the keyword-only field `if_version`."""
    cls.__init__ = reject_none(cls.__init__)  # type: ignore[method-assign]
    return cls


def mark_coroutine_function(function: Callable[..., Any]) -> None:
    """Makes `inspect` and `unittest.mock` recognize a plain function that returns a coroutine."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        # Python 3.11 has no marker. Its calls ignore this flag, and `inspect` reads it.
        code = function.__code__
        function.__code__ = code.replace(co_flags=code.co_flags | inspect.CO_COROUTINE)
