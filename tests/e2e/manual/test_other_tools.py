"""The caches for other tools, and for the folders of a CI job."""

import hashlib

import pytest

from lab.manual import Block

from .claims import release, runs
from .job import Failed
from .machine import Machine

pytestmark = [release, pytest.mark.usefixtures("site")]


@runs("docs/how-to/other-tools.md#connect-a-tool", "setup")
def test_setup(machine: Machine, setup: Block) -> None:
    machine.environment["SSL_CERT_FILE"] = machine.environment["BBB_TLS_CERTIFICATE"]
    lines = machine.run(setup.take())
    assert machine.run(f"{lines}printenv TURBO_API").startswith("https://builds.example.com")


@runs("docs/how-to/other-tools.md#remove-one-bad-entry", "delete")
def test_remove_an_entry(machine: Machine, delete: Block) -> None:
    entry = "/nx/v1/cache/1234"
    machine.curl(entry, "-X PUT -d bad")
    assert machine.curl(entry) == "bad"
    machine.run(delete.take({"HASH": "1234"}))
    with pytest.raises(Failed, match="error: 404"):
        machine.curl(entry, "--fail")


@runs("docs/how-to/other-tools.md#keep-the-folders-of-a-ci-job", "job")
def test_keep_folders(machine: Machine, job: Block) -> None:
    machine.environment["npm_config_offline"] = "true"
    machine.append("cart/package.json", '{"name": "cart", "version": "1.0.0"}')
    machine.append("package.json", "{}")
    machine.run("npm pack ./cart && npm install ./cart-1.0.0.tgz")
    for change, outcome in (("true", "miss"), ("true", "hit"), ("echo >>package-lock.json", "fallback")):
        machine.run(f"rm -r node_modules && {change}")
        assert machine.run(job.take()).startswith(outcome)


@runs("docs/how-to/other-tools.md#import-the-cache-of-bazel-remote", "imports")
def test_import(machine: Machine, s3: str, imports: Block) -> None:
    on_disk, in_bucket = (hashlib.sha256(content).hexdigest() for content in (b"disk", b"bucket"))
    machine.replace_folder("/var/lib")
    machine.append(f"/var/lib/bazel-remote/cas.v2/{on_disk[:2]}/{on_disk}-123.v1", "disk")
    key = f"builds/old/cas/{in_bucket[:2]}/{in_bucket}"
    machine.run(f"{s3} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -H 'content-type: text/plain' -X PUT -d bucket $AWS_ENDPOINT_URL/{key}")
    machine.run(imports.take({"BUCKET": "builds", "PREFIX": "old"}))
    assert [machine.curl(f"/cas/{blob}") for blob in (on_disk, in_bucket)] == ["disk", "bucket"]
