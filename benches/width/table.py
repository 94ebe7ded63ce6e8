"""Prints the results as Markdown, with the worst ratio first."""

import math
from dataclasses import dataclass

from .measure import Result
from .rows import Row

POOR = 0.2
"""Ratios below this one are bold."""


@dataclass(frozen=True)
class Measured:
    row: Row
    ours: Result
    theirs: Result

    @property
    def ratio(self) -> float | None:
        return self.ours.rate / self.theirs.rate if self.ours.rate and self.theirs.rate else None

    @property
    def rank(self) -> float:
        """Rows in which thrifty fails come first, and those in which only its peer fails come last."""
        return self.ratio or (math.inf if self.ours.rate else 0)

    def line(self) -> str:
        ratio = ""
        if self.ratio:
            ratio = f"{self.ratio:.3f}" if self.ratio < 0.1 else f"{self.ratio:.2f}"
            ratio = f"**{ratio}**" if self.ratio < POOR else ratio
        cells = self.row.name, self.row.text, cell(self.ours), self.row.peer, cell(self.theirs), ratio
        return f"| {' | '.join(cells)} |"

    def notes(self) -> list[str]:
        sides = ("thrifty", self.ours), (self.row.peer, self.theirs)
        return [f"{self.row.name}, {store}: {result.example}" for store, result in sides if result.errors]


def cell(result: Result) -> str:
    if not result.rate:
        return "**fails**"
    rate = f"{result.rate:.1f}" if result.rate < 100 else f"{result.rate:,.0f}"
    return f"{rate} (**errors: {result.errors:,}**)" if result.errors else rate


def markdown(measured: list[Measured], left_out: list[str]) -> str:
    ranked = sorted(measured, key=lambda one: one.rank)
    lines = ["| row | load | thrifty, requests/s | peer | its requests/s | ratio |", "| --- " * 6 + "|"]
    lines += [one.line() for one in ranked]
    notes = [note for one in ranked for note in one.notes()] + left_out
    if notes:
        lines += ["", *(f"- {note}" for note in notes)]
    return "\n".join(lines)
