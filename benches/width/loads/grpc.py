"""Loads over gRPC, from storebench and from the program of benches/etcd."""

import json
import math
from dataclasses import dataclass

from ..measure import WARM_UP, Load, Result, Turn, expect


@dataclass(frozen=True)
class Storebench(Load):
    arguments: str

    @property
    def needs(self) -> tuple[str, ...]:
        return ("storebench",)

    async def run(self, turn: Turn) -> Result:
        options = f"--peer={turn.address} --seconds={turn.seconds:.3f} --warmup={WARM_UP * turn.seconds:.3f} --json"
        output = await turn.generate(turn.programs.folder / "storebench", *self.arguments.split(), *options.split())
        report = json.loads(output)
        expect("the number of keys without a value", report["not_found"], 0)
        kinds = [kind for kind, count in report["errors"].items() if count]
        return Result(report["requests_per_second"], sum(report["errors"].values()), ", ".join(kinds))


@dataclass(frozen=True)
class EtcdBench(Load):
    """A load of benches/etcd/main.rs, for either store. It measures whole seconds, after a warm-up of its own."""

    operation: str
    keys: int = 0
    callers: int = 0

    @property
    def needs(self) -> tuple[str, ...]:
        return ("benches/etcd",)

    async def run(self, turn: Turn) -> Result:
        assert turn.programs.etcd_bench
        pids = " ".join(str(member.process.pid) for member in turn.cluster.members if member.process)
        arguments = self.operation, turn.cluster.name, turn.address, math.ceil(turn.seconds), self.keys, self.callers
        output = await turn.generate("env", f"PIDS={pids}", turn.programs.etcd_bench, *map(str, arguments))
        figures = output.split()
        if self.operation.startswith("prefix-"):
            # It prints the microseconds of CPU time that the servers need for a request.
            return Result(1e6 / float(figures[0]))
        if self.operation == "transfer":
            return Result(float(figures[0]), int(figures[2]), "a request has failed")
        # The other loads end at their first error.
        return Result(float(figures[0]))
