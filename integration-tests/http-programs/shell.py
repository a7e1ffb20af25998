"""Runs programs with their own home directory, and without the user's settings or credentials."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import NamedTemporaryFile

# Only a program that hangs reaches this timeout.
TIMEOUT_SECONDS = 120


def build_tool(name: str) -> str:
    """The path of a program in conda.txt."""
    return f"{os.environ['BUILD_TOOLS']}/bin/{name}"


@dataclass
class Background:
    """A running program."""

    process: subprocess.Popen[bytes]
    output: Path

    def lines(self) -> list[str]:
        """The complete lines of its standard output so far."""
        return self.output.read_text().split("\n")[:-1]

    def proceed(self) -> None:
        """Closes its standard input, which tells a driver to take its next step."""
        assert self.process.stdin
        self.process.stdin.close()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            status = self.process.poll()
            if condition():
                return

            state = f"{self.process.args!r} last printed {self.lines()[-5:]}"
            assert status is None, f"exit code {status}: {state}"
            assert time.monotonic() < deadline, f"timed out: {state}"
            time.sleep(0.05)

    def wait_for(self, line: str) -> None:
        self.wait_until(lambda: line in self.lines())


class Shell:
    def __init__(self, home: Path, variables: dict[str, str]) -> None:
        self.home = home
        self.variables = {"HOME": str(home), "LANG": "C.UTF-8", "PATH": os.environ["PATH"]}
        self.variables |= variables

    def write(self, name: str, text: str) -> None:
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def run(self, *command: str, status: int = 0, with_stderr: bool = False) -> str:
        """Checks the exit code, and returns the output."""
        done = subprocess.run(
            command,
            cwd=self.home,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if with_stderr else None,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
        assert done.returncode == status, f"exit code {done.returncode}: {command}\n{done.stdout}"
        return done.stdout

    @contextmanager
    def start(self, *command: str) -> Iterator[Background]:
        with (
            NamedTemporaryFile(dir=self.home, suffix=".log", delete=False) as output,
            subprocess.Popen(
                command, cwd=self.home, env=self.variables, stdin=subprocess.PIPE, stdout=output
            ) as process,
        ):
            try:
                yield Background(process, Path(output.name))
            finally:
                process.terminate()
