"""Fails if the image of any processor is too large: `image_size.py ARCHIVE MEGABYTES`.

The size of an image is what a machine downloads: its configuration and compressed layers, including the shared one.
"""

import json
import sys
import tarfile
from typing import Any

Json = dict[str, Any]

MEGABYTE = 10**6


def main(path: str, megabytes: str) -> None:
    for processor, size in sizes(path).items():
        said = f"the container image for {processor} has {size / MEGABYTE:.2f} MB"
        if size > float(megabytes) * MEGABYTE:
            sys.exit(f"FAILED: {said}, and the limit is {megabytes} MB: make the program smaller")
        print(said)


def sizes(path: str) -> dict[str, int]:
    """The bytes of each processor's image, in an archive from `image.py`."""
    found = {}
    with tarfile.open(path) as archive:
        [index] = document(archive, "index.json")["manifests"]
        for image in blob(archive, index)["manifests"]:
            manifest = blob(archive, image)
            parts = [manifest["config"], *manifest["layers"]]
            found[image["platform"]["architecture"]] = sum(part["size"] for part in parts)
    return found


def blob(archive: tarfile.TarFile, descriptor: Json) -> Json:
    return document(archive, f"blobs/{descriptor['digest'].replace(':', '/')}")


def document(archive: tarfile.TarFile, name: str) -> Json:
    file = archive.extractfile(name)
    assert file, f"{name} is no file"
    content: Json = json.load(file)
    return content


if __name__ == "__main__":
    main(*sys.argv[1:])
