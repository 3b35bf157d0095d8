"""crawl.py DIGEST: runs in an action, and reads all of an index through the daemon's proxy, by the OCI distribution specification.

That includes the attestations and referrers that Docker 29 asks for. Prints the media type of each part.
"""

import hashlib
import json
import ssl
import sys
from http.client import HTTPMessage, HTTPSConnection

connection = HTTPSConnection("127.0.0.1", 64999, context=(trust := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))
trust.load_verify_locations("/var/lib/docker/proxy-ca.pem")
connection.set_tunnel("registry.test", 443)


def request(method: str, path: str, status: int = 200) -> tuple[HTTPMessage, bytes]:
    connection.request(method, f"/v2/{path}")
    response = connection.getresponse()
    body = response.read()
    assert response.status == status, (method, path, response.status, body)
    return response.headers, body


def read(kind: str, digest: str, media_type: str) -> bytes:
    head, _ = request("HEAD", f"db/{kind}/{digest}")
    get, body = request("GET", f"db/{kind}/{digest}")
    for headers in head, get:
        assert headers["docker-content-digest"] == digest == f"sha256:{hashlib.sha256(body).hexdigest()}", (kind, headers.items())
        assert headers["content-length"] == str(len(body))
        assert kind == "blobs" or headers["content-type"] == media_type
    print(media_type)
    return body


INDEX = "application/vnd.oci.image.index.v1+json"
for entry in json.loads(read("manifests", sys.argv[1], INDEX))["manifests"]:
    manifest = json.loads(read("manifests", entry["digest"], entry["mediaType"]))
    for blob in manifest["config"], *manifest["layers"]:
        read("blobs", blob["digest"], blob["mediaType"])
        request("GET", f"db/manifests/{blob['digest']}", 404)
    headers, body = request("GET", f"db/referrers/{entry['digest']}?artifactType=any")
    assert (headers["content-type"], json.loads(body)["manifests"]) == (INDEX, [])
    request("GET", f"other/manifests/{entry['digest']}", 404)
request("HEAD", f"db/blobs/sha256:{'0' * 64}", 404)
request("GET", "db/referrers/sha256:short", 400)
request("POST", "db/blobs/uploads/", 405)
