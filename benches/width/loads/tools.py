"""Loads of the command-line tools. Each request starts a process, as in a shell script."""

from dataclasses import dataclass

from cluster.servers import command

from ..inputs import Keys
from ..measure import Load, Result, Turn, closed_loop, expect
from .http import fill


@dataclass(frozen=True)
class Tool(Load):
    program: str
    arguments: str
    stdin: str = ""
    stored: Keys | None = None
    prints: tuple[str, int] | None = None
    """A text, and how often the output has it."""

    @property
    def needs(self) -> tuple[str, ...]:
        return (self.program,)

    async def run(self, turn: Turn) -> Result:
        if self.stored:
            await fill(turn, self.stored)
        if self.program == "etcdctl":
            words = [self.program, f"--endpoints={turn.address}"]
        else:
            words = [str(turn.programs.folder / self.program), f"--peer={turn.address}"]

        async def request() -> None:
            output = await command(*words, *self.arguments.split(), stdin=self.stdin)
            if self.prints:
                text, count = self.prints
                expect("the number of results", output.count(text), count)

        return await closed_loop([request], turn.seconds)
