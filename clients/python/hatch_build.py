"""Adds what the package takes from the rest of a checkout: the version, the licences and the modules of the protocol.

An sdist has all that already.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parent.parent
IS_SDIST = (HERE / "PKG-INFO").exists()

# Generated modules refuse libraries that are older than their generator, although they use nothing new. Without these
# checks, the versions in pyproject.toml apply. test.sh tries the oldest ones.
VERSION_CHECKS = re.compile(
    r"^from google.protobuf import runtime_version.*?\n"
    r"|^_runtime_version.Validate.*?^\)\n"
    r"|^GRPC_GENERATED_VERSION.*?^    \)\n",
    re.MULTILINE | re.DOTALL,
)


class Metadata(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        if IS_SDIST:
            return
        cargo = (CHECKOUT / "Cargo.toml").read_text(encoding="utf-8")
        section = cargo.partition("[workspace.package]")[2].partition("\n[")[0]
        package = dict(re.findall(r'^(\w+) = "(.*)"', section, re.MULTILINE))
        metadata["version"] = package["version"]
        metadata["urls"] = {"Repository": package["repository"]} if "repository" in package else {}
        for name in metadata["license-files"]:
            shutil.copyfile(CHECKOUT / name, HERE / name)


class Modules(BuildHookInterface[Any]):
    def dependencies(self) -> list[str]:
        return [] if IS_SDIST else ["grpcio-tools>=1.63", "mypy-protobuf>=5"]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if IS_SDIST:
            return
        proto, source = CHECKOUT / "proto", HERE / "src"
        protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{proto}"]
        outputs = ["--python_out=.", "--grpc_python_out=.", "--mypy_out=quiet:.", "--mypy_grpc_out=quiet:."]
        subprocess.run([*protoc, *outputs, *sorted(proto.glob("thrifty/*/v1/*.proto"))], cwd=source, check=True)
        for module in sorted(source.glob("thrifty/*/v1/*_pb2*.py")):
            module.write_text(VERSION_CHECKS.sub("", module.read_text(encoding="utf-8")), encoding="utf-8")
            for package in module.parents[:2]:
                (package / "__init__.py").touch()
        (source / "thrifty/_version.py").write_text(f'__version__ = "{self.metadata.version}"\n')
