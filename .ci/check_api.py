#!/usr/bin/env python3
"""Checks that `.ci/api.txt` lists the Rust API that later versions have to keep: `python3 .ci/check_api.py [--write]`.

So each addition and each removal shows in a diff. The API is the crate's root, its promised modules, and the types of
our other crates that these show. The names come from the workspace's documentation, which this script builds.
A struct or an enum is marked `closed` if programs can name all its parts, so that it can't get another one.
"""

import difflib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

LISTING = Path(".ci/api.txt")
MODULES = ["cache", "client", "location", "node", "testing"]

ITEM = re.compile(r"(struct|enum|trait|fn|type|constant|macro)\.(\w+)\.html")
MEMBER = re.compile(r'id="(?:structfield|variant|method|tymethod|associatedconstant|associatedtype)\.([\w.]+)')
DECLARATION = re.compile(r'<pre class="rust item-decl">(.*?)</pre>', re.DOTALL)
HEADER = re.compile(r'<h4 class="code-header">(.*?)</h4>', re.DOTALL)
LINK = re.compile(r'href="([\w./]+\.html)')
# What follows is not the item's own.
FOREIGN = re.compile(
    r'id="(?:deref-methods|trait-implementations|synthetic-implementations|foreign-impls|implementors)'
)


def main() -> int:
    os.chdir(Path(__file__).resolve().parents[1])
    docs = Path(os.environ.get("CARGO_TARGET_DIR", "target"), "doc").resolve()
    # rustdoc links only to a crate whose pages exist already, and `--no-deps` documents crates in any order. So the
    # second round documents `thrifty` again. Other packages in the first round would compile with other features.
    for _ in range(2):
        (docs / "thrifty/index.html").unlink(missing_ok=True)
        if subprocess.run(["cargo", "doc", "--no-deps", "--quiet", "--workspace"], check=False).returncode:
            return 1
    lines = sorted(set(listing(docs)))
    if sys.argv[1:] == ["--write"]:
        LISTING.write_text("".join(lines))
    changes = list(difflib.unified_diff(LISTING.read_text().splitlines(keepends=True), lines, n=0))
    if changes:
        sys.stderr.writelines(changes[2:])
        print("The API has changed. If that is intended, run: python3 .ci/check_api.py --write", file=sys.stderr)
    return 1 if changes else 0


def listing(docs: Path) -> Iterator[str]:
    """A line for each item, and for each of its fields, variants and methods."""
    crate = docs / "thrifty"
    pages = [*crate.glob("*.html"), *(page for module in MODULES for page in (crate / module).rglob("*.html"))]
    seen = set(pages)
    while pages:
        page = pages.pop()
        item, text = ITEM.fullmatch(page.name), FOREIGN.split(page.read_text())[0]
        declaration = DECLARATION.search(text)
        # The page of an item that is exported elsewhere only leads there.
        if not item or not declaration:
            continue
        path = "::".join([*page.parent.relative_to(docs).parts, item[2]])
        can_grow = "private fields" in declaration[1] or "non_exhaustive" in declaration[1].split("pub ")[0]
        yield f"{path} {item[1]}{', closed' if item[1] in ('struct', 'enum') and not can_grow else ''}\n"
        yield from (f"{path}::{member.replace('.field.', '.')}\n" for member in MEMBER.findall(text))
        if page.is_relative_to(crate):
            links = LINK.findall("".join([declaration[1], *HEADER.findall(text)]))
            shown = {(page.parent / link).resolve() for link in links} - seen
            seen |= shown
            pages += (other for other in shown if other.relative_to(docs).parts[0].startswith("thrifty_"))


if __name__ == "__main__":
    sys.exit(main())
