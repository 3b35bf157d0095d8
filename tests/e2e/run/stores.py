"""For each store of downloads: a registry with the package `answer`, and a project that prints the package's 42."""

import base64
import hashlib
import io
import json
import tarfile
import zipfile
from dataclasses import dataclass

REGISTRY = "http://127.0.0.1:22400"
DOWNLOAD = "the registry sends an archive"
# The registry is a folder of the checkout, and is served on the runner's own loopback while the script runs.
SERVER = f"""
import functools, http.server, subprocess, sys, threading

class Handler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        if self.path.endswith((".crate", ".zip", ".tgz")):
            print("{DOWNLOAD}", file=sys.stderr)

server = http.server.ThreadingHTTPServer(("127.0.0.1", 22400), functools.partial(Handler, directory="registry"))
threading.Thread(target=server.serve_forever, daemon=True).start()
sys.exit(subprocess.call(["sh", "-ec", sys.argv[1]]))
"""


@dataclass(frozen=True)
class Store:
    """Each of `variables` moves the store. The file `altered` is the package with 41 instead of 42."""

    files: dict[str, bytes | str]
    settings: dict[str, str]
    variables: tuple[str, ...]
    lock: str
    use: str
    edit_unpacked_copy: str
    alter_entry: str


def _tarball(files: dict[str, str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return buffer.getvalue()


def _cargo() -> Store:
    def crate(value: int) -> bytes:
        manifest = '[package]\nname = "answer"\nversion = "1.0.0"\nedition = "2024"\n'
        return _tarball({"answer-1.0.0/Cargo.toml": manifest, "answer-1.0.0/src/lib.rs": f"pub const ANSWER: u8 = {value};\n"})

    original = crate(42)
    listing = {"name": "answer", "vers": "1.0.0", "deps": [], "features": {}, "cksum": hashlib.sha256(original).hexdigest()}
    return Store(
        {
            "registry/config.json": json.dumps({"dl": REGISTRY + "/{crate}-{version}.crate"}),
            "registry/an/sw/answer": json.dumps(listing),
            "registry/answer-1.0.0.crate": original,
            "altered": crate(41),
            ".cargo/config.toml": f'[source]\ncrates-io.replace-with = "here"\nhere.registry = "sparse+{REGISTRY}/"\n',
            "Cargo.toml": '[package]\nname = "app"\nedition = "2024"\n[dependencies]\nanswer = "1"\n[workspace]\n',
            "src/main.rs": 'fn main() { println!("{}", answer::ANSWER); }\n',
        },
        settings={},
        variables=("CARGO_HOME",),
        lock="cargo generate-lockfile",
        use="cargo run --locked --quiet",
        edit_unpacked_copy='sed -i s/42/41/ "$(find ~ -path "*/answer-1.0.0/src/lib.rs")"',
        alter_entry='cp altered "$(find ~ -path "*/registry/cache/*.crate")"',
    )


def _go() -> Store:
    module = "module example.com/answer\n"

    def archive(value: int) -> bytes:
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w") as writer:
            for name, text in {"go.mod": module, "answer.go": "package answer\n", "value": f"{value}\n"}.items():
                writer.writestr(f"example.com/answer@v1.0.0/{name}", text)
        return buffer.getvalue()

    version = "registry/example.com/answer/@v/v1.0.0"
    # Reading a file spares the test a compile of Go's runtime.
    value = '"$(go list -f {{.Dir}} example.com/answer)/value"'
    return Store(
        {
            f"{version}.info": '{"Version": "v1.0.0"}',
            f"{version}.mod": module,
            f"{version}.zip": archive(42),
            "altered": archive(41),
            "go.mod": "module app\ngo 1.26\nrequire example.com/answer v1.0.0\n",
            "app.go": 'package app\nimport _ "example.com/answer"\n',
        },
        settings={"GOPROXY": REGISTRY, "GOSUMDB": "off"},
        variables=("GOPATH", "GOMODCACHE"),
        lock="go mod tidy; go clean -modcache",
        use=f"cat {value}",
        edit_unpacked_copy=f"chmod u+w {value}; echo 41 >{value}",
        alter_entry='cp altered "$(go env GOMODCACHE)/cache/download/example.com/answer/@v/v1.0.0.zip"',
    )


def _javascript_files() -> dict[str, bytes | str]:
    def package(value: int) -> bytes:
        return _tarball({"package/package.json": '{"name": "answer", "version": "1.0.0"}', "package/value": f"{value}\n"})

    original = package(42)
    checksum = base64.b64encode(hashlib.sha512(original).digest()).decode()
    dist = {"tarball": f"{REGISTRY}/answer-1.0.0.tgz", "integrity": f"sha512-{checksum}"}
    versions = {"1.0.0": {"name": "answer", "version": "1.0.0", "dist": dist}}
    listing = {"name": "answer", "dist-tags": {"latest": "1.0.0"}, "versions": versions, "time": {"1.0.0": "2020-01-01T00:00:00.000Z"}}
    return {
        "registry/answer": json.dumps(listing),
        "registry/answer-1.0.0.tgz": original,
        "altered": package(41),
        ".npmrc": f"registry={REGISTRY}\n",
        "package.json": '{"name": "app", "dependencies": {"answer": "1.0.0"}}\n',
    }


STORES = {
    "cargo": _cargo(),
    "go": _go(),
    "npm": Store(
        _javascript_files(),
        settings={},
        variables=("npm_config_cache",),
        lock="npm install --package-lock-only",
        use="npm ci >&2; cat node_modules/answer/value",
        edit_unpacked_copy="echo 41 >node_modules/answer/value",
        alter_entry='cp altered "$(find ~ -path "*/_cacache/*" -type f -exec cmp -s {} registry/answer-1.0.0.tgz ";" -print)"',
    ),
    "pnpm": Store(
        _javascript_files(),
        settings={},
        variables=("PNPM_HOME",),
        lock="pnpm install --lockfile-only",
        use="pnpm install --frozen-lockfile >&2; cat node_modules/answer/value",
        # sed replaces the file, which is a hard link of the store's entry.
        edit_unpacked_copy="sed -i s/42/41/ node_modules/answer/value",
        alter_entry='entry=$(find ~ -path "*/store/*" -type f -size 3c); echo 41 >"$entry"; touch -r altered "$entry"',
    ),
}
