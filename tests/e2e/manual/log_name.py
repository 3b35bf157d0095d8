"""python -m manual.log_name SCRIPT: runs an action on the reference cluster, and prints the name of its log, which Bazel does not show."""

import os
import sys
from pathlib import Path

import grpc

from lab.actions import Action
from lab.protos import reapi, services


def main(script: str) -> None:
    action, token = Action(script), [("x-build-key", os.environ["BBB_TOKEN"])]
    tls = grpc.ssl_channel_credentials(Path(os.environ["BBB_TLS_CERTIFICATE"]).read_bytes())
    channel = grpc.secure_channel(os.environ["BBB_SERVER"].removeprefix("grpcs://"), tls)
    upload = reapi.BatchUpdateBlobsRequest(requests=[{"digest": digest.message(), "data": data} for digest, data in action.blobs.items()])
    services.ContentAddressableStorageStub(channel).BatchUpdateBlobs(upload, metadata=token)
    for operation in services.ExecutionStub(channel).Execute(reapi.ExecuteRequest(action_digest=action.digest.message()), metadata=token):
        print("log:", reapi.ExecuteOperationMetadata.FromString(operation.metadata.value).stdout_stream_name, flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
