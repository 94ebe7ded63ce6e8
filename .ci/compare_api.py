#!/usr/bin/env python3
"""Compares the Rust API with that of earlier commits: `python3 .ci/compare_api.py COMMIT...`.

cargo-semver-checks does that, but it doesn't follow exports from other crates, and most of `thrifty` is such exports.
So it gets rustdoc's descriptions of all our crates, merged into that of one crate.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

WORK = Path("target/api")
# What programs can't rely on. For the types of the core that the API shows, see check_api.py.
NOT_PROMISED = re.compile(r"\b(src/store|src/gateway|crates/core|crates/report)/")
# The fields in which rustdoc has ids of items.
ID_FIELDS = {"id", "root", "items", "impls", "fields", "variants", "implementations", "tuple"}

Json = Any


def main(commits: list[str]) -> int:
    os.chdir(Path(__file__).resolve().parents[1])
    WORK.mkdir(parents=True, exist_ok=True)
    current = WORK / "current.json"
    current.write_text(json.dumps(merged(described(Path()))))
    breaks = []
    for commit in commits:
        checkout = WORK / "checkout"
        subprocess.run(["rm", "-rf", checkout], check=True)
        subprocess.run(["git", "clone", "--quiet", "--no-checkout", ".", checkout], check=True)
        subprocess.run(["git", "checkout", "--quiet", "--detach", commit], cwd=checkout, check=True)
        earlier = WORK / f"{commit}.json"
        earlier.write_text(json.dumps(merged(described(checkout))))
        breaks += [f"since {commit}:{line}" for line in differences(earlier, current)]
    print("\n".join(breaks) or "All that was promised is kept.")
    return 1 if breaks else 0


def differences(earlier: Path, current: Path) -> list[str]:
    """The changes that would break a program."""
    command = ["cargo", "semver-checks", "--color=never", "--release-type=minor"]
    command += [f"--baseline-rustdoc={earlier}", f"--current-rustdoc={current}"]
    output = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout
    if "Summary" not in output:
        sys.exit(output)
    failures = re.findall(r"^Failed in:\n((?:  .*\n)+)", output, re.MULTILINE)
    return [line for line in "".join(failures).splitlines() if not NOT_PROMISED.search(line)]


def described(checkout: Path) -> list[Json]:
    """Rustdoc's descriptions of `thrifty`, and then of the other crates in a checkout that it uses."""
    tree = subprocess.check_output(["cargo", "tree", "-pthrifty", "-enormal", "--prefix=none"], cwd=checkout, text=True)
    crates = sorted(set(re.findall(r"^(thrifty\S*) ", tree, re.MULTILINE)))
    target = (WORK / "target").resolve()
    # JSON is an unstable output of rustdoc. cargo-semver-checks uses the same flags.
    flags = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"
    # All checkouts write the same files, so Cargo must not take one of them for up to date.
    subprocess.run(["rm", "-rf", target / "doc"], check=True)
    subprocess.run(
        ["cargo", "doc", "--quiet", "--no-deps", "--lib", *(f"--package={crate}" for crate in crates)],
        cwd=checkout,
        env=os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": flags, "CARGO_TARGET_DIR": str(target)},
        check=True,
    )
    return [json.loads((target / "doc" / f"{crate.replace('-', '_')}.json").read_text()) for crate in crates]


def merged(crates: list[Json]) -> Json:
    """The description of the first crate, as if it defined the items of the others, too."""
    ids: dict[object, int] = {}
    crate_ids = {name_of(crate): 0 for crate in crates}
    whole = crates[0] | {"index": {}, "paths": {}, "external_crates": {}}
    for crate in crates:
        own_crate_ids = {0: 0}
        for old, external in crate["external_crates"].items():
            new = own_crate_ids[int(old)] = crate_ids.setdefault(external["name"], len(crate_ids))
            if new:
                whole["external_crates"][new] = external
        for table in ("index", "paths"):
            for old, entry in crate[table].items():
                new = new_id(crate, int(old), ids)
                # A crate also lists what it uses of others, but with fewer details.
                if entry["crate_id"] == 0 or new not in whole[table]:
                    whole[table][new] = renumbered(entry, crate, ids) | {"crate_id": own_crate_ids[entry["crate_id"]]}
    return whole | {"root": new_id(crates[0], crates[0]["root"], ids)}


def name_of(crate: Json) -> str:
    return str(crate["index"][str(crate["root"])]["name"])


def new_id(crate: Json, old: int, ids: dict[object, int]) -> int:
    """Each crate has ids of its own for items. Those with the same path and kind are the same item."""
    known = crate["paths"].get(str(old))
    return ids.setdefault((*known["path"], known["kind"]) if known else (name_of(crate), old), len(ids))


def renumbered(value: Json, crate: Json, ids: dict[object, int], field: str = "") -> Json:
    if field == "links":
        return {text: new_id(crate, old, ids) for text, old in value.items()}
    if isinstance(value, dict):
        return {name: renumbered(part, crate, ids, name) for name, part in value.items()}
    if isinstance(value, list):
        return [renumbered(part, crate, ids, field) for part in value]
    return new_id(crate, value, ids) if field in ID_FIELDS and isinstance(value, int) else value


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
