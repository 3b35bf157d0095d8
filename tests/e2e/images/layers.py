"""layers.py FOLDER: writes the suite's small layers there, as NAME.tar."""

import io
import sys
import tarfile
from pathlib import Path

# A folder ends with a slash, and a device with an exclamation mark. `->` is a symlink, and `=>` a hard link.
LAYERS = {
    "first": ["etc/os-release=first"],
    "second": ["etc/os-release=second"],
    "empty": [],
    "lower": ["t/", "t/gone=1", "t/twice=1", "t/opaque/", "t/opaque/old=1", "t/linked=1", "t/file=1", "t/usr/", "t/bin->usr"],
    "upper": [
        *["t/.wh.gone", "t/twice=2", "t/.wh.twice", "t/opaque/", "t/opaque/new=2", "t/opaque/.wh..wh..opq", "t/link=>t/linked"],
        *["t/file/", "t/file/inside=2", "t/bin/x=2", "t/closed=2"],
    ],
    "hostile": ["build->/.folders/0", "node->/.folders/0", "../escaped=1", "device!"],
    "broken": ["link=>absent"],
}
KINDS = {"->": tarfile.SYMTYPE, "=>": tarfile.LNKTYPE, "=": tarfile.REGTYPE, "!": tarfile.CHRTYPE, "/": tarfile.DIRTYPE}


def add(archive: tarfile.TarFile, entry: str) -> None:
    sign = next(sign for sign in KINDS if sign in entry)
    path, _, rest = entry.rpartition(sign)
    member = tarfile.TarInfo(path)
    member.type = KINDS[sign]
    member.uid = 205001
    member.mode = 0 if path.endswith("closed") else 0o755
    member.linkname = "" if member.isreg() else rest
    member.size = len(rest) if member.isreg() else 0
    archive.addfile(member, io.BytesIO(rest.encode()))


def main() -> None:
    for name, entries in LAYERS.items():
        with tarfile.open(Path(sys.argv[1]) / f"{name}.tar", "w") as archive:
            for entry in entries:
                add(archive, entry)


if __name__ == "__main__":
    main()
