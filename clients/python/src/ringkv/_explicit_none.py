"""Warns about an explicit `if_version=None`, which reads like "absent" but disables the condition.

`None` is also the default, so only a wrapper can see whether the caller passed it.
"""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

from .errors import UnconditionalWriteWarning

P = ParamSpec("P")
T = TypeVar("T")

MESSAGE = (
    "if_version=None disables the condition, so concurrent writes can be lost: "
    "pass ringkv.ABSENT to require a missing key, or use update(); "
    "for no condition, omit if_version or pass ringkv.UNCONDITIONAL"
)


def warn_on_none(function: Callable[P, T]) -> Callable[P, T]:
    """Decorates a function that has the keyword-only parameter `if_version`."""

    # Not `async`, even for a coroutine function: in a task, the caller's frame is no longer on the stack.
    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        is_none = kwargs.get("if_version", 0) is None and not kwargs.get("if_absent")
        # `dataclasses.replace` passes every field, including the defaults.
        if is_none and sys._getframe(1).f_globals.get("__name__") != "dataclasses":
            warnings.warn(MESSAGE, UnconditionalWriteWarning, stacklevel=2)
        return function(*args, **kwargs)

    if inspect.iscoroutinefunction(function):
        mark_coroutine_function(wrapper)
    return wrapper


def warn_on_none_field(cls: type[T]) -> type[T]:
    """Decorates a dataclass that has the keyword-only field `if_version`."""
    cls.__init__ = warn_on_none(cls.__init__)  # type: ignore[method-assign]
    return cls


def mark_coroutine_function(function: Callable[..., Any]) -> None:
    """Makes `inspect` and `unittest.mock` recognize a plain function that returns a coroutine."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        # Python 3.11 has no marker. Its calls ignore this flag, and `inspect` reads it.
        code = function.__code__
        function.__code__ = code.replace(co_flags=code.co_flags | inspect.CO_COROUTINE)
