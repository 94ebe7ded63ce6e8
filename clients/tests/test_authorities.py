"""Certificates from elsewhere. The clients trust the same ones as nodes and tools do."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from rings import TIMEOUT, Ring, storectl

PYTHON = """
import sys, thrifty
{patch}
print(thrifty.Client(sys.argv[1], tls=sys.argv[2], timeout=float(sys.argv[3])).increment("count"))
"""
NODE = """
const [peers, tls, seconds] = process.argv.slice(1);
const client = new (require("thrifty-kv").Client)({ peers, tls, timeoutMs: 1000 * seconds });
client.increment("count").then((sum) => console.log(String(sum)));
"""
COMMANDS = {
    "python": [sys.executable, "-c", PYTHON.format(patch="")],
    # gevent replaces the class of TLS contexts, here after the client has imported it.
    "gevent": [sys.executable, "-c", PYTHON.format(patch="import gevent.monkey; gevent.monkey.patch_all()")],
    "node": ["node", "-e", NODE],
}
AUTHORITY = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign"
# Seconds for a request that has to fail. A client retries until its timeout.
REFUSAL_TIMEOUT = 4

Increment = Callable[[Path, int], subprocess.CompletedProcess[str]]


def issue(folder: Path, name: str, issuer: str | None, extensions: str) -> None:
    (folder / "extensions").write_text(extensions)
    key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key"
    signer = f"-CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial" if issuer else f"-signkey {name}.key"
    for arguments in (
        f"req -new {key} -subj /CN={name} -out request",
        f"x509 -req -in request -days 90 -extfile extensions {signer} -out {name}.crt",
    ):
        subprocess.run(["openssl", *arguments.split()], cwd=folder, check=True)


@pytest.fixture
def certs(ring: Ring, tmp_path: Path) -> Path:
    """Starts a node. Its ca.crt is the intermediate CA `team`, which has the same root as `other`."""
    issue(tmp_path, "root", None, AUTHORITY)
    for name in "team", "other":
        issue(tmp_path, name, "root", AUTHORITY)
    for role in "node", "client", "admin":
        host = f"{role}.{ring.name}.ring.internal"
        issue(tmp_path, role, "team", f"subjectAltName=DNS:{host}\nextendedKeyUsage=serverAuth,clientAuth")
        (tmp_path / role).mkdir()
        for source, name in ("team.crt", "ca.crt"), (f"{role}.crt", "tls.crt"), (f"{role}.key", "tls.key"):
            Path(shutil.copy(tmp_path / source, tmp_path / role / name)).chmod(0o600)
    ring.start(tls=tmp_path / "node")
    return tmp_path


@pytest.fixture(params=COMMANDS)
def increment(request: pytest.FixtureRequest, ring: Ring) -> Increment:
    def increment(tls: Path, timeout: int) -> subprocess.CompletedProcess[str]:
        command = [*COMMANDS[request.param], ring.peers[0], str(tls), str(timeout)]
        return subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT)

    return increment


def test_intermediate_ca_works_with_a_certificate_and_a_token(ring: Ring, certs: Path, increment: Increment) -> None:
    as_admin = ["--peer", ring.peers[0], "--tls", str(certs / "admin")]
    storectl(*as_admin, "user", "add", "web", "--right=write", "--save", certs / "web")
    for folder, expected in ("client", "1\n"), ("web", "2\n"):
        ended = increment(certs / folder, TIMEOUT)
        assert ended.stdout == expected, ended.stderr


def test_intermediate_ca_may_be_one_of_several_in_a_file_from_windows(certs: Path, increment: Increment) -> None:
    bundle = "".join(f"subject=CN={name}\n" + (certs / f"{name}.crt").read_text() for name in ("other", "team"))
    (certs / "client/ca.crt").write_text(bundle, encoding="utf-8-sig", newline="\r\n")
    ended = increment(certs / "client", TIMEOUT)
    assert ended.stdout == "1\n", ended.stderr


def test_other_intermediate_ca_of_the_same_root_is_refused(certs: Path, increment: Increment) -> None:
    shutil.copy(certs / "other.crt", certs / "client/ca.crt")
    error = increment(certs / "client", REFUSAL_TIMEOUT).stderr
    assert "does not fit the TLS folder" in error or "from another CA" in error
