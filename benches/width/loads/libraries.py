"""Loads of the clients for Python and Node, beside redis-py and ioredis.

Each runs in a process of its own, `in_python.py` or `in_node.cjs`. That reads its task from stdin, and prints the
fields of a `Result`, both as JSON.
"""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from cluster.clients import LOOPBACK

from ..inputs import Keys
from ..measure import WARM_UP, Load, Result, Turn
from .resp import send_all, stored

HERE = Path(__file__).resolve().parent


@dataclass(frozen=True)
class Library(Load):
    language: Literal["python", "node"]
    request: str
    """The name of a method in the program of that language."""
    keys: Keys
    callers: int
    is_stored: bool = False
    """Whether the keys have values at the start."""

    @property
    def needs(self) -> tuple[str, ...]:
        return ("thrifty for Python", "redis-py") if self.language == "python" else ("thrifty for Node", "ioredis")

    async def run(self, turn: Turn) -> Result:
        if self.is_stored:
            await send_all(turn, stored(self.keys))
        task = {
            "store": turn.cluster.name,
            "host": LOOPBACK,
            "port": turn.port,
            "request": self.request,
            "callers": self.callers,
            "seconds": turn.seconds,
            "warm_up": WARM_UP * turn.seconds,
            "prefix": self.keys.prefix,
            "count": self.keys.count,
            "value": self.keys.value,
        }
        if self.language == "python":
            words = [f"PYTHONPATH={HERE.parents[1]}", str(turn.programs.python), "-B", "-m", f"{__package__}.in_python"]
        else:
            words = [f"NODE_PATH={turn.programs.node_modules}", "node", str(HERE / "in_node.cjs")]
        return Result(**json.loads(await turn.generate("env", *words, stdin=json.dumps(task))))
