#!/usr/bin/env python3
"""Checks that each test belongs to a suite: `python3 .ci/check_suites.py`, after clippy has seen all targets.

A test belongs to the suite of its binary. `#[ignore = "gate"]` or `#[ignore = "long"]` moves it to a later one. A
measurement belongs to none, and names its recipe instead.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SCRIPTS = {"gate": Path(".ci/run"), "long": Path(".ci/long")}

TEST = re.compile(r"^\s*#\[(?:\w+::)?test\b", re.MULTILINE)
IGNORE = re.compile(r'^\s*#\[(?:cfg_attr\(.*)?ignore\b(?: = "([^"]*)")?', re.MULTILINE)
RECIPE = re.compile(r"`just ([\w-]+)")
NO_TEST = "no test, but "


def main() -> int:
    os.chdir(Path(__file__).resolve().parents[1])
    workspace = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"]))
    files = subprocess.check_output(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.rs"], text=True
    )
    sources = {file: file.read_text() for file in map(Path, files.splitlines()) if file.exists()}
    tests = {file: text for file, text in sources.items() if TEST.search(text)}
    problems = [*unknown_reasons(sources), *not_compiled(workspace, tests), *not_run(workspace, tests)]
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


def unknown_reasons(sources: dict[Path, str]) -> Iterator[str]:
    recipes = re.findall(r"^([\w-]+)\b.*:$", Path("justfile").read_text(), re.MULTILINE)
    for file, text in sources.items():
        for reason in IGNORE.findall(text):
            recipe = RECIPE.search(reason)
            if not (reason in SCRIPTS or reason.startswith(NO_TEST) or (recipe and recipe[1] in recipes)):
                yield f'{file}: nothing runs the test that is ignored as "{reason}": write "gate" or "long"'


def not_compiled(workspace: Any, tests: dict[Path, str]) -> Iterator[str]:
    """The compiler lists the files that it has read for each target."""
    lists = Path(workspace["target_directory"], "debug/build").glob("*/*/out/*.d")
    read = {os.path.normpath(word) for listed in lists for word in listed.read_text().split()}
    yield from (f"{file}: no binary has these tests: add `mod`" for file in tests if str(file) not in read)


def not_run(workspace: Any, tests: dict[Path, str]) -> Iterator[str]:
    """Compares the tests of each target with the commands that run it."""
    scripts = {suite: script.read_text().splitlines() for suite, script in SCRIPTS.items()}
    for package in workspace["packages"]:
        for target in package["targets"]:
            main_file = Path(target["src_path"]).relative_to(Path.cwd())
            has_folder = main_file.name in ("main.rs", "lib.rs")
            own = [file for file in tests if file == main_file or (has_folder and main_file.parent in file.parents)]
            is_default = target["test"] and package["id"] in workspace["workspace_default_members"]
            chosen = rf"--test {target['name']}\b" + (r"|--tests\b" if is_default else "")
            commands = {suite: [it for it in lines if re.search(chosen, it)] for suite, lines in scripts.items()}
            everywhere = [command for of_suite in commands.values() for command in of_suite]
            if own and not is_default and not has(everywhere, r"cargo test (?!.*--no-run)"):
                yield f"{main_file}: no suite runs these tests: add a step to a script in .ci"
            for suite in {reason for file in own for reason in IGNORE.findall(tests[file])} & set(SCRIPTS):
                if not has(commands[suite], rf"ignored_as {suite} |--include-ignored"):
                    yield f'{main_file}: {SCRIPTS[suite]} leaves out its tests ignored as "{suite}": add a step'


def has(commands: list[str], pattern: str) -> bool:
    return any(re.search(pattern, command) for command in commands if not command.lstrip().startswith("#"))


if __name__ == "__main__":
    sys.exit(main())
