"""Lints and builds the examples and the drivers, each when a test first needs it."""

import os
import shutil
from pathlib import Path

from shell import Shell

EXAMPLES = Path(__file__).parents[2] / "clients" / "examples"
DRIVERS = Path(__file__).parent / "drivers"
LANGUAGES = ("go", "java", "javascript")
# These reduce the CPU time of a short run.
JVM_OPTIONS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


class Programs:
    """All sources are copied to one directory, where the drivers can import the examples."""

    def __init__(self, directory: Path) -> None:
        for source in (DRIVERS, *(EXAMPLES / language for language in LANGUAGES)):
            shutil.copytree(source, directory, dirs_exist_ok=True)

        go = {"GOCACHE": os.environ["GOCACHE"], "GOPROXY": "off", "GOTOOLCHAIN": "local"}
        self._shell = Shell(directory, go)
        self._directory = directory
        self._commands: dict[tuple[str, str], list[str]] = {}

    def command(self, language: str, name: str) -> list[str]:
        """The command that runs a driver, or the example if `name` is `main`."""
        if (language, name) not in self._commands:
            build = {"go": self._go, "java": self._java, "javascript": self._javascript}[language]
            self._commands[language, name] = build(name)
        return self._commands[language, name]

    def _go(self, name: str) -> list[str]:
        unformatted = self._shell.run("gofmt", "-l", ".")
        assert not unformatted, f"run gofmt on {unformatted}"

        sources = [f"{name}.go", "store.go", "watch.go"]
        if name != "main":
            sources.append("support.go")

        self._shell.run("go", "vet", *sources)
        self._shell.run("go", "build", "-o", name, *sources)
        return [str(self._directory / name)]

    def _java(self, name: str) -> list[str]:
        if not (self._directory / "Main.class").exists():
            options = [f"-J{option}" for option in JVM_OPTIONS]
            sources = [path.name for path in self._directory.glob("*.java")]
            self._shell.run("javac", *options, "--release", "17", "-Xlint", "-Werror", *sources)

        return ["java", *JVM_OPTIONS, "-cp", str(self._directory), name.capitalize()]

    def _javascript(self, name: str) -> list[str]:
        for source in (f"{name}.mjs", "store.mjs", "watch.mjs"):
            self._shell.run("node", "--check", source)

        return ["node", str(self._directory / f"{name}.mjs")]
