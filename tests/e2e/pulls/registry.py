"""A registry with the one repository `registry.test/db`. Its tags `401` and `429` answer with that status, and `hung` never."""

import hashlib
import io
import json
import platform
import ssl
import tarfile
import threading
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

OCI = "application/vnd.oci.image."
LINUX = {"os": "linux", "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]}
Descriptor = dict[str, Any]

contents: dict[str, bytes] = {}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        last = self.path.rpartition("/")[2]
        if last == "hung":
            self.rfile.read()
            return
        body = contents.get(self.path, b"")
        self.send_response(int(last) if last in ("401", "429") else 200 if body else 404)
        # A node does not wait for so long, and gives up at once.
        self.send_header("retry-after", "3600")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET


def start(certificate: Path, key: Path) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    server = ThreadingHTTPServer(("127.0.0.1", 443), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def push(kind: str, media_type: str, body: bytes) -> Descriptor:
    digest = f"sha256:{hashlib.sha256(body).hexdigest()}"
    contents[f"/v2/db/{kind}/{digest}"] = body
    return {"mediaType": media_type, "digest": digest, "size": len(body)}


def push_layer(entries: Mapping[str, bytes | str]) -> Descriptor:
    """An entry is the bytes of a file, or the target of a symlink."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in entries.items():
            entry = tarfile.TarInfo(name)
            if isinstance(content, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, content
                tar.addfile(entry)
            else:
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
    return push("blobs", OCI + "layer.v1.tar", archive.getvalue())


def push_manifest(media_type: str, **fields: object) -> Descriptor:
    return push("manifests", media_type, json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode())


def push_image(layer: Descriptor, system: Mapping[str, str] = LINUX) -> Descriptor:
    config = json.dumps({**system, "config": {}, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}).encode()
    manifest = push_manifest(OCI + "manifest.v1+json", config=push("blobs", OCI + "config.v1+json", config), layers=[layer])
    return manifest | {"platform": system}


def push_attested(tag: str) -> str:
    """Pushes an index with two platforms and an attestation, as BuildKit does. Returns its digest."""
    own = push_image(push_layer({"file": b"own"}))
    foreign = push_image(push_layer({"file": b"foreign"}), {"os": "linux", "architecture": "s390x"})
    attestation = push_image(push("blobs", "application/vnd.in-toto+json", b"{}"), {"os": "unknown", "architecture": "unknown"})
    attestation["annotations"] = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": own["digest"]}
    digest: str = push_manifest(OCI + "index.v1+json", manifests=[own, foreign, attestation])["digest"]
    contents[f"/v2/db/manifests/{tag}"] = contents[f"/v2/db/manifests/{digest}"]
    return digest
