"""search.py TEXT PATH...: prints the files that hold the text, plainly or in a zstd frame at any offset."""

import re
import subprocess
import sys
from pathlib import Path

ZSTD_MAGIC = re.compile(re.escape(b"\x28\xb5\x2f\xfd"))
MAX_FRAME_BYTES = 1 << 20


def holds(content: bytes, text: bytes) -> bool:
    frames = (content[it.start() : it.start() + MAX_FRAME_BYTES] for it in ZSTD_MAGIC.finditer(content))
    # zstd prints what it has decoded before it fails on the bytes after the frame.
    decoded = (subprocess.run(["zstd", "-dc"], input=it, capture_output=True, check=False).stdout for it in frames)
    return text in content or any(text in it for it in decoded)


for top in sys.argv[2:]:
    for path in Path(top).resolve(strict=True).rglob("*"):
        if not path.is_symlink() and path.is_file() and holds(path.read_bytes(), sys.argv[1].encode()):
            print(path)
