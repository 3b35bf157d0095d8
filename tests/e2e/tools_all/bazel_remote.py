"""Writes Bazel's --disk_cache as bazel-remote would have stored it: as TARGET/folder, and with the keys of a bucket as TARGET/bucket.

Arguments: DISK_CACHE TARGET. The formats are those of `cache/disk/disk.go`, `cache/disk/casblob` and `cache/s3proxy` in bazel-remote 2.
"""

import struct
import subprocess
import sys
from pathlib import Path

CHUNK_BYTES = 64


def compressed(data: bytes) -> bytes:
    """A header, which is a skippable frame, and then a frame for each chunk."""
    chunks = [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]
    frames = [subprocess.run(["zstd", "-c"], input=chunk, capture_output=True, check=True).stdout for chunk in chunks]
    offsets = [29 + 8 * (len(frames) + 1)]
    for frame in frames:
        offsets.append(offsets[-1] + len(frame))
    header = struct.pack(f"<IIqBIq{len(offsets)}q", 0x184D2A50, offsets[0] - 8, len(data), 1, CHUNK_BYTES, len(offsets), *offsets)
    return header + b"".join(frames)


def write(place: str, kind: str, name: str, data: bytes) -> None:
    path = Path(sys.argv[2], place, kind, name[:2], name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


for result in Path(sys.argv[1], "ac").glob("*/*"):
    write("folder", "ac.v2", f"{result.name}-123", result.read_bytes())
    write("bucket", "ac", result.name, result.read_bytes())
for number, blob in enumerate(Path(sys.argv[1], "cas").glob("*/*")):
    content = blob.read_bytes()
    if number % 2:
        write("folder", "cas.v2", f"{blob.name}-123.v1", content)
        write("bucket", "cas", blob.name, content)
    else:
        write("folder", "cas.v2", f"{blob.name}-{len(content)}-123", compressed(content))
        write("bucket", "cas.v2", blob.name, compressed(content))
write("folder", "cas.v2", "0" * 64 + "-7-123", compressed(b"damaged")[:-3])
write("bucket", "cas.v2", "0" * 64, compressed(b"damaged")[:-3])
