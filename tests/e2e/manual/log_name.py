"""python -m manual.log_name SCRIPT: runs an action on the node at port 1234, and prints the name of its log, which Bazel does not show."""

import asyncio
import sys

from buildstream._protos.build.bazel.remote.execution.v2 import remote_execution_pb2 as reapi
from buildstream._protos.build.bazel.remote.execution.v2 import remote_execution_pb2_grpc as services
from lab.actions import Action
from lab.client import Client


async def main(script: str) -> None:
    client, action = Client(1234), Action(script)
    for blob in action.blobs.values():
        await client.write(blob)
    async for operation in services.ExecutionStub(client.channel).Execute(reapi.ExecuteRequest(action_digest=action.digest.message())):
        print("log:", reapi.ExecuteOperationMetadata.FromString(operation.metadata.value).stdout_stream_name, flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
