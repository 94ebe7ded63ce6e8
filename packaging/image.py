"""Writes the container image for several processors as one archive: `image.py ARCHIVE NAME:TAG SHARED ROOT...`.

SHARED is a folder with the files that all images have, and each ROOT has the rest of one image. Its name is that of the
processor, such as `arm64`.

The archive is an OCI layout, from which Podman, skopeo and Docker with containerd pick their processor. Docker's
classic image store reads only `manifest.json`, so the archive has that, too. buildah writes only one of the two.
"""

import hashlib
import io
import json
import os
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import deflate

Json = dict[str, Any]

OCI = "application/vnd.oci.image"
CREATED = int(os.environ["SOURCE_DATE_EPOCH"])
USER = 65532
SECOND = 10**9
# libdeflate's highest level. Its gzip is 3 % smaller than that of zlib.
BEST = 12
SETTINGS: Json = {
    "User": f"{USER}:{USER}",
    "Entrypoint": ["/bin/storeserver"],
    "Env": ["PATH=/bin", "THRIFTY_LISTEN=0.0.0.0:9900", "THRIFTY_DATA_DIR=/data/node", "THRIFTY_ON_TERM=stop"],
    "WorkingDir": "/data",
    "Volumes": {"/data": {}},
    "ExposedPorts": {"9900/tcp": {}},
    "Healthcheck": {
        "Test": ["CMD", "/bin/storectl", "--peer", "127.0.0.1:9900", "status"],
        "Interval": 5 * SECOND,
        "StartPeriod": 30 * SECOND,
    },
}


def main(path: str, name: str, shared: str, *roots: str) -> None:
    with tarfile.open(path, "w") as archive:
        manifests, classic = [], []
        shared_layer, shared_id = add_layer(archive, Path(shared))
        for root in map(Path, roots):
            platform = {"os": "linux", "architecture": root.name}
            layer, layer_id = add_layer(archive, root)
            config, layers = add_config(archive, platform, [shared_id, layer_id]), [shared_layer, layer]
            manifests.append(add_document(archive, "manifest", config=config, layers=layers) | {"platform": platform})
            # In the classic store, a tag names the image of one processor.
            tag = name if root.name == "amd64" else f"{name}-{root.name}"
            classic.append({"Config": blob_path(config), "Layers": [*map(blob_path, layers)], "RepoTags": [tag]})
        index = add_document(archive, "index", manifests=manifests)
        index["annotations"] = {"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name}
        add_file(archive, "index.json", encode({"schemaVersion": 2, "manifests": [index]}))
        add_file(archive, "oci-layout", encode({"imageLayoutVersion": "1.0.0"}))
        add_file(archive, "manifest.json", encode(classic))


def add_layer(archive: tarfile.TarFile, root: Path) -> tuple[Json, str]:
    """Returns its descriptor, and the digest of its uncompressed files."""
    files = io.BytesIO()
    with tarfile.open(fileobj=files, mode="w") as layer:
        for entry in sorted(root.iterdir()):
            layer.add(entry, entry.name, filter=with_owner_and_time)
    compressed = bytes(deflate.gzip_compress(files.getvalue(), BEST))
    return add_blob(archive, f"{OCI}.layer.v1.tar+gzip", compressed), digest(files.getvalue())


def add_config(archive: tarfile.TarFile, platform: Json, layer_ids: list[str]) -> Json:
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(CREATED))
    rootfs, history = {"type": "layers", "diff_ids": layer_ids}, [{"created": created} for _ in layer_ids]
    config = platform | {"created": created, "config": SETTINGS, "rootfs": rootfs, "history": history}
    return add_blob(archive, f"{OCI}.config.v1+json", encode(config))


def with_owner_and_time(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = USER if entry.name == "data" else 0
    entry.uname = entry.gname = ""
    entry.mtime = CREATED
    return entry


def add_document(archive: tarfile.TarFile, kind: str, **fields: object) -> Json:
    media_type = f"{OCI}.{kind}.v1+json"
    return add_blob(archive, media_type, encode({"schemaVersion": 2, "mediaType": media_type, **fields}))


def add_blob(archive: tarfile.TarFile, media_type: str, content: bytes) -> Json:
    descriptor = {"mediaType": media_type, "digest": digest(content), "size": len(content)}
    add_file(archive, blob_path(descriptor), content)
    return descriptor


def add_file(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mtime = len(content), CREATED
    archive.addfile(entry, io.BytesIO(content))


def blob_path(descriptor: Json) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def encode(document: object) -> bytes:
    return json.dumps(document).encode()


if __name__ == "__main__":
    main(*sys.argv[1:])
