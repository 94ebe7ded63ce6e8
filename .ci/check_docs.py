#!/usr/bin/env python3
"""Checks the documents, without the network: `python3 .ci/check_docs.py`.

- Each relative link in a Markdown file leads to a file of the repository, and to a heading if it has an anchor.
- Each path into the manual that any file names exists.
- The index links to each page of the manual.
"""

import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

INDEX = Path("docs/README.md")

CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"`[^`]*`")
HEADING = re.compile(r"^#+ (.*)", re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)|^\[[^\]]+\]: +(\S+)", re.MULTILINE)
URL = re.compile(r"\b[a-z]+://\S+|\bmailto:\S+")
MANUAL_PATH = re.compile(r"(?<![\w.-])docs/[\w./-]*\w(?:#[\w-]+)?")


def main() -> int:
    os.chdir(Path(__file__).resolve().parents[1])
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], text=True)
    files = {path for path in map(Path, listed.split("\0")) if path.is_file()}
    problems = [*broken_references(files), *pages_outside_index(files)]
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


def broken_references(files: set[Path]) -> Iterator[str]:
    known = files | {folder for file in files for folder in file.parents}
    headings = {file: anchors(file) for file in files if file.suffix == ".md"}
    for file in sorted(files):
        for line, target, anchor in [*links(file), *manual_paths(file)]:
            if target not in known:
                yield f"{file}:{line}: {target} does not exist"
            elif anchor and target in headings and anchor not in headings[target]:
                yield f"{file}:{line}: {target} has no heading #{anchor}"


def pages_outside_index(files: set[Path]) -> Iterator[str]:
    pages = {file for file in files if file.suffix == ".md" and file.is_relative_to(INDEX.parent)}
    for page in sorted(pages - {INDEX} - {target for _, target, _ in links(INDEX)}):
        yield f"{INDEX}: add a link to {page}"


def links(file: Path) -> Iterator[tuple[int, Path, str]]:
    """The line, the target and the anchor of each relative link in a Markdown file."""
    if file.suffix != ".md":
        return
    text = without(CODE_SPAN, without(CODE_BLOCK, read(file)))
    for link in LINK.finditer(text):
        address = link[1] or link[2]
        if not URL.match(address):
            path, _, anchor = unquote(address).partition("#")
            yield line_of(link), Path(os.path.normpath(file.parent / path)) if path else file, anchor


def manual_paths(file: Path) -> Iterator[tuple[int, Path, str]]:
    """The same for each path into the manual in a comment, a message or a script."""
    text = read(file)
    if file.suffix == ".md":
        text = without(LINK, text)
    for named in MANUAL_PATH.finditer(without(URL, text)) if "docs/" in text else ():
        path, _, anchor = named[0].partition("#")
        yield line_of(named), Path(path), anchor


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them. A repeated heading gets a number."""
    headings = HEADING.findall(without(CODE_BLOCK, read(page)))
    titles = (re.sub(r"\]\([^)]*\)", "", heading).strip().lower() for heading in headings)
    counts = Counter(re.sub(r"[^\w -]", "", title).replace(" ", "-") for title in titles)
    return {f"{name}-{number}" if number else name for name, count in counts.items() for number in range(count)}


def without(pattern: re.Pattern[str], text: str) -> str:
    """Removes all matches but keeps their line breaks, so that the numbers of lines stay right."""
    return pattern.sub(lambda match: "\n" * match[0].count("\n"), text)


def line_of(match: re.Match[str]) -> int:
    return match.string.count("\n", 0, match.start()) + 1


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace")


if __name__ == "__main__":
    sys.exit(main())
