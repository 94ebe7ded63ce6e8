"""Lists what the static programs contain: `components.py SBOM LICENCES RUST_VERSION`.

SBOM gets a bill of materials in the format CycloneDX, and LICENCES the text of each licence. Cargo knows only the
crates, so this adds Lua, musl and the runtime libraries.
"""

import importlib.metadata
import json
import re
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

Json = dict[str, Any]

TARGETS = ["x86_64-unknown-linux-musl", "aarch64-unknown-linux-musl"]
LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)


@dataclass
class Component:
    name: str
    version: str
    licence: str
    source: str | None
    texts: list[str]
    purl: str | None = None


def main(sbom: str, licences: str, rust_version: str) -> None:
    filters = [f"--filter-platform={target}" for target in TARGETS]
    packages = json.loads(cargo("metadata", "--format-version=1", *filters))["packages"]
    linked = linked_crates()
    by_name = {package["name"]: package for package in packages}
    others = [package for package in packages if package["source"] and (package["name"], package["version"]) in linked]
    components = [*map(crate, others), lua(by_name["lua-src"]), *runtime(rust_version)]
    Path(sbom).write_text(json.dumps(bill(by_name["thrifty"], components), indent=2) + "\n")
    Path(licences).write_text(notices(components), encoding="utf-8")


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked", "--quiet"], encoding="utf-8")


def linked_crates() -> set[tuple[str, str]]:
    """Names and versions, without the crates that only the build and the tests use."""
    targets = [f"--target={target}" for target in TARGETS]
    tree = cargo("tree", "--package=thrifty", "--edges=normal,no-proc-macro", "--prefix=none", *targets)
    return set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))


def crate(package: Json) -> Component:
    # Crates that wrap a C library have its licence in a subfolder.
    files = sorted(Path(package["manifest_path"]).parent.rglob("*"))
    texts = [read(file) for file in files if LICENCE_FILE.match(file.name) and file.is_file()]
    # Older crates write MIT/Apache-2.0, which is no SPDX expression.
    licence = re.sub(r" ?/ ?", " OR ", package["license"])
    name, version = package["name"], package["version"]
    return Component(name, version, licence, package["repository"], texts, f"pkg:cargo/{name}@{quote(version)}")


def lua(package: Json) -> Component:
    [folder] = Path(package["manifest_path"]).parent.glob("lua-5.1.*")
    [text] = re.findall(r"\* Copyright.*SOFTWARE\.", read(folder / "lua.h"), re.DOTALL)
    return Component("lua", folder.name.removeprefix("lua-"), "MIT", "https://www.lua.org", [text])


def runtime(rust_version: str) -> list[Component]:
    zig = importlib.metadata.distribution("ziglang")
    folder = Path(str(zig.locate_file("ziglang")))
    [musl_version] = re.findall(r'"(.*)"', read(folder / "lib/libc/musl/src/internal/version.h"))
    musl, unwind = read(folder / "lib/libc/musl/COPYRIGHT"), read(folder / "lib/libunwind/LICENSE.TXT")
    return [
        Component("rust-std", rust_version, "MIT OR Apache-2.0", "https://www.rust-lang.org", []),
        Component("musl", musl_version, "MIT", "https://musl.libc.org", [musl]),
        Component("zig-compiler-rt", zig.version, "MIT", "https://ziglang.org", [read(folder / "LICENSE")]),
        Component("zig-libunwind", zig.version, "Apache-2.0 WITH LLVM-exception", "https://ziglang.org", [unwind]),
    ]


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace").strip()


def bill(thrifty: Json, components: list[Component]) -> Json:
    def entry(kind: str, name: str, version: str, licence: str) -> Json:
        return {"type": kind, "name": name, "version": version, "licenses": [{"expression": licence}]}

    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": entry("application", "thrifty", thrifty["version"], thrifty["license"])},
        "components": [
            entry("library", each.name, each.version, each.licence) | ({"purl": each.purl} if each.purl else {})
            for each in components
        ],
    }


def notices(components: list[Component]) -> str:
    lines = ["The programs of thrifty contain this software. The texts of its licences follow the list.", ""]
    users = defaultdict(set)
    for each in components:
        source = f"; source: {each.source}" if each.source else ""
        lines.append(f"{each.name} {each.version}: {each.licence}{source}")
        for text in each.texts:
            users[text].add(each.name)
    for text, names in users.items():
        lines += ["", "=" * 80, *sorted(names), "=" * 80, "", text]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    main(*sys.argv[1:])
