"""The documented names and signatures of the last release still exist. Additions are allowed.

The test runs this file with the release's package, to list its public names.
"""

from __future__ import annotations

import dataclasses
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ringkv
from ringkv import aio, client

ROOT = Path(__file__).parents[3]
# The manual and the examples, as git pathspecs.
USER_DOCS = [
    "README.md",
    "docs/*.md",
    ":!docs/adr",
    ":!docs/testing*",
    "clients/examples",
    "clients/python/README.md",
    "deploy",
]
# Methods return these classes, but the package does not export them. Their constructors are private.
RETURNED = [client.Lock, client.Watch, aio.AsyncLock, aio.AsyncWatch]
SPECIAL = ["init", "enter", "exit", "iter", "next", "aenter", "aexit", "aiter", "anext"]


def describe_function(name: str, function: Any) -> Iterator[str]:
    """List one fact per line, so that a new optional parameter or a wider type only adds lines."""
    signature = inspect.signature(function)
    kind = "async def" if inspect.iscoroutinefunction(function) else "def"
    yield f"{name}: {kind} -> {signature.return_annotation}"
    parameters = [it for it in signature.parameters.values() if it.name != "self"]
    yield f"{name}: requires {[it.name for it in parameters if it.default is it.empty]}"
    for position, it in enumerate(parameters):
        yield f"{name}({it.name}): {it.kind.description}"
        if it.kind is not it.KEYWORD_ONLY:
            yield f"{name}({it.name}): position {position}"
        if it.default is not it.empty:
            yield f"{name}({it.name}): default {it.default!r}"
        if it.annotation is not it.empty:
            yield from (f"{name}({it.name}): type {part}" for part in it.annotation.split(" | "))


def describe_class(name: str, cls: type) -> Iterator[str]:
    """List the bases, attributes and methods of a class, including the inherited ones."""
    for base in cls.__mro__:
        yield f"{name}: is {base.__name__}"
        if base.__module__.startswith("ringkv"):
            assigned = re.findall(r"self\.([a-z]\w*)(?::.*)? = ", inspect.getsource(base))
            yield from (f"{name}.{it}" for it in assigned)
    if dataclasses.is_dataclass(cls):
        yield from (f"{name}.{it.name}: field {it.type}" for it in dataclasses.fields(cls))
    for attribute, member in inspect.getmembers(cls):
        if attribute.startswith("_") and attribute not in [f"__{it}__" for it in SPECIAL]:
            continue
        if attribute == "__init__" and cls in RETURNED:
            continue
        if isinstance(member, property) and member.fget:
            yield f"{name}.{attribute}: field {inspect.signature(member.fget).return_annotation}"
        elif inspect.isfunction(member) or inspect.ismethod(member):
            yield from describe_function(f"{name}.{attribute}", member)


def describe_package() -> set[str]:
    """List the package's public interface."""
    classes = {f"ringkv.{name}": getattr(ringkv, name) for name in ringkv.__all__}
    classes |= {f"{it.__module__}.{it.__name__}": it for it in RETURNED}
    lines: set[str] = set()
    for name, it in classes.items():
        lines.add(name)
        if inspect.isclass(it):
            lines.update(describe_class(name, it))
        elif inspect.isfunction(it):
            lines.update(describe_function(name, it))
    return lines


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=os.environ.get("RINGKV_CHECKOUT", ROOT))


def documented_names(commit: str, directory: Path) -> set[str]:
    """List the part of a release's public interface that its user docs show."""
    archive = git("archive", f"{commit}:clients/python/src")
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    environment = os.environ | {"PYTHONPATH": str(directory)}
    lines = subprocess.check_output([sys.executable, __file__], env=environment, text=True)

    words = set(re.findall(r"\w+", git("grep", "-h", "", commit, "--", *USER_DOCS).decode()))

    def is_documented(line: str) -> bool:
        # A line starts with a path such as `ringkv.Client.put(ttl)`.
        path = re.sub(r"__\w+__", "", line.split(":")[0])
        return set(re.findall(r"\w+", path)) <= words

    return set(filter(is_documented, lines.splitlines()))


def test_the_names_and_signatures_of_the_last_release_still_exist(tmp_path: Path) -> None:
    commit = (ROOT / ".config" / "last-release").read_text().strip()
    try:
        git("cat-file", "-e", commit)
    except (FileNotFoundError, subprocess.CalledProcessError):
        if os.environ.get("CI") == "true":
            raise
        pytest.skip(f"the git history lacks the release {commit}")

    documented = documented_names(commit, tmp_path)
    assert "ringkv.Client" in documented
    assert sorted(documented - describe_package()) == []


if __name__ == "__main__":
    print(*sorted(describe_package()), sep="\n")
