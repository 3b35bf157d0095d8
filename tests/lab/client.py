"""A client that calls a node as Bazel does. It never retries, so every fault of a node shows."""

import time
import uuid
from collections.abc import Awaitable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

import grpc

from .actions import Action, Digest
from .loopback import HOST
from .protos import bytestream, bytestream_services, reapi, services
from .tasks import map_concurrently

DEADLINE_S = 900
WRITE_MESSAGE_BYTES = 1 << 20
MAX_BATCHED_BLOB_BYTES = 1 << 16
MAX_BATCH_BLOBS = 1000
MAX_BATCH_BYTES = 3 << 20
CONCURRENT_BATCHES = 4
CONCURRENT_LARGE_WRITES = 2
CONCURRENT_TRANSFERS_PER_ACTION = 100
CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]

Value = TypeVar("Value")


class WrongAnswer(Exception):
    """A node failed an action, refused a blob, or lost one."""


class ActionFailed(WrongAnswer):
    """An operation has ended with an exit code or an error."""


@dataclass
class Result:
    """A successful action. Times are Unix times."""

    outputs: dict[str, Digest]
    is_hit: bool
    command_began: float
    command_ended: float
    # When each of the client's steps began and ended. Only `Client.build` fills this.
    steps: list[tuple[float, float]] = field(default_factory=list)

    @staticmethod
    def from_message(result: reapi.ActionResult, is_hit: bool) -> "Result":
        metadata = result.execution_metadata
        return Result(
            outputs={file.path: Digest.from_message(file.digest) for file in result.output_files},
            is_hit=is_hit,
            command_began=metadata.execution_start_timestamp.ToNanoseconds() / 1e9,
            command_ended=metadata.execution_completed_timestamp.ToNanoseconds() / 1e9,
        )


class Client:
    """One invocation of a build tool."""

    def __init__(self, port: int, token: str | None = None, priority: int = 0, ca: bytes | None = None) -> None:
        """With the certificate of a `ca`, it uses TLS."""
        self._credentials = [("authorization", f"Bearer {token}")] if token else []
        self._priority = priority
        self.invocation = str(uuid.uuid4())
        if ca:
            self.channel = grpc.aio.secure_channel(f"{HOST}:{port}", grpc.ssl_channel_credentials(ca), CHANNEL_OPTIONS)
        else:
            self.channel = grpc.aio.insecure_channel(f"{HOST}:{port}", CHANNEL_OPTIONS)
        self._cache = services.ActionCacheStub(self.channel)
        self._cas = services.ContentAddressableStorageStub(self.channel)
        self._execution = services.ExecutionStub(self.channel)
        self._bytestream = bytestream_services.ByteStreamStub(self.channel)
        # One message is the same on the wire in a unary call, which costs Python much less than a stream.
        self._write_once = self.channel.unary_unary("/google.bytestream.ByteStream/Write", bytestream.WriteRequest.SerializeToString)

    async def close(self) -> None:
        await self.channel.close()

    async def build(self, action: Action, download: bool = True) -> Result:
        """Looks the action up; on a miss uploads its missing inputs and executes it; then reads its outputs."""
        steps: list[tuple[float, float]] = []

        async def step(work: Awaitable[Value]) -> Value:
            began = time.time()
            value = await work
            steps.append((began, time.time()))
            return value

        result = await step(self.look_up(action))
        if result is None:
            missing = await step(self.find_missing([*action.blobs, *action.remote_files]))
            if lost := action.remote_files.intersection(missing):
                raise WrongAnswer(f"{action.target}: inputs that the cluster acknowledged are missing: {lost}")
            await step(map_concurrently(self.write, [action.blobs[digest] for digest in missing], CONCURRENT_TRANSFERS_PER_ACTION))
            result = await step(self.execute(action))
        if download:
            await step(map_concurrently(self.read, result.outputs.values(), CONCURRENT_TRANSFERS_PER_ACTION))
        result.steps = steps
        return result

    async def look_up(self, action: Action) -> Result | None:
        request = reapi.GetActionResultRequest(action_digest=action.digest.message())
        try:
            return Result.from_message(await self._cache.GetActionResult(request, **self._options(action)), is_hit=True)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
            return None

    async def store_result(self, action: Action, outputs: Mapping[str, Digest]) -> None:
        files = [{"path": path, "digest": digest.message()} for path, digest in outputs.items()]
        request = reapi.UpdateActionResultRequest(action_digest=action.digest.message(), action_result={"output_files": files})
        await self._cache.UpdateActionResult(request, **self._options(action))

    async def execute(self, action: Action) -> Result:
        response = await self.response_to(action)
        if response.status.code or response.result.exit_code:
            raise ActionFailed(f"{action.target}: exit code {response.result.exit_code}, status {response.status}")
        return Result.from_message(response.result, response.cached_result)

    async def response_to(self, action: Action) -> reapi.ExecuteResponse:
        request = reapi.ExecuteRequest(action_digest=action.digest.message(), execution_policy={"priority": self._priority})
        operations = [operation async for operation in self._execution.Execute(request, **self._options(action))]
        if not operations or not operations[-1].done:
            raise WrongAnswer(f"{action.target}: the stream ended before the operation")
        return reapi.ExecuteResponse.FromString(operations[-1].response.value)

    async def passes(self, action: Action) -> bool:
        """Builds the action. False if its command or all its attempts failed."""
        try:
            await self.build(action)
        except ActionFailed:
            return False
        return True

    async def upload_inputs(self, actions: Iterable[Action]) -> None:
        await self.upload({digest: data for action in actions for digest, data in action.blobs.items()}.values())

    async def find_missing(self, digests: Iterable[Digest]) -> list[Digest]:
        request = reapi.FindMissingBlobsRequest(blob_digests=[digest.message() for digest in digests])
        response = await self._cas.FindMissingBlobs(request, **self._options())
        return [Digest.from_message(digest) for digest in response.missing_blob_digests]

    async def read(self, digest: Digest) -> bytes:
        request = bytestream.ReadRequest(resource_name=f"blobs/{digest.hash}/{digest.size_bytes}")
        data = b"".join([response.data async for response in self._bytestream.Read(request, **self._options())])
        if Digest.of(data) != digest:
            raise WrongAnswer(f"the content of {digest} does not match it")
        return data

    async def write(self, data: bytes) -> Digest:
        digest = Digest.of(data)
        if len(data) <= WRITE_MESSAGE_BYTES:
            await self._write_once(next(write_requests(digest, data)), **self._options())
        else:
            await self._bytestream.Write(write_requests(digest, data), **self._options())
        return digest

    async def upload(self, blobs: Collection[bytes]) -> None:
        """Sends small blobs by BatchUpdateBlobs, as reclient, Buck2 and Siso do, and the others by ByteStream."""
        small = [data for data in blobs if len(data) <= MAX_BATCHED_BLOB_BYTES]
        large = [data for data in blobs if len(data) > MAX_BATCHED_BLOB_BYTES]
        count = min(MAX_BATCH_BLOBS, MAX_BATCH_BYTES // max([1, *map(len, small)]))
        await map_concurrently(self._upload_batch, [small[at : at + count] for at in range(0, len(small), count)], CONCURRENT_BATCHES)
        await map_concurrently(self.write, large, CONCURRENT_LARGE_WRITES)

    async def _upload_batch(self, blobs: list[bytes]) -> None:
        request = reapi.BatchUpdateBlobsRequest(requests=[{"digest": Digest.of(data).message(), "data": data} for data in blobs])
        for response in (await self._cas.BatchUpdateBlobs(request, **self._options())).responses:
            if response.status.code:
                raise WrongAnswer(f"blob {response.digest.hash} was refused: {response.status.message}")

    def _options(self, action: Action | None = None) -> dict[str, object]:
        metadata = reapi.RequestMetadata(
            tool_details=reapi.ToolDetails(tool_name="bazel", tool_version="8.0.0"),
            tool_invocation_id=self.invocation,
            action_mnemonic="Genrule",
            target_id=action.target if action else "",
        )
        header = ("build.bazel.remote.execution.v2.requestmetadata-bin", metadata.SerializeToString())
        return {"timeout": DEADLINE_S, "metadata": [header, *self._credentials]}


def write_requests(digest: Digest, data: bytes) -> Iterator[bytestream.WriteRequest]:
    name = f"uploads/{uuid.uuid4()}/blobs/{digest.hash}/{digest.size_bytes}"
    for start in range(0, max(1, len(data)), WRITE_MESSAGE_BYTES):
        end = start + WRITE_MESSAGE_BYTES
        yield bytestream.WriteRequest(resource_name=name, write_offset=start, data=data[start:end], finish_write=end >= len(data))
