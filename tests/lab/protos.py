"""The messages and services of the APIs. gRPC compiles them from the files that the node is built with."""

import sys
from typing import Any

import grpc

from .loopback import CHECKOUT

sys.path.append(str(CHECKOUT / "crates/api/grpc/proto"))

reapi: Any = grpc.protos("build/bazel/remote/execution/v2/remote_execution.proto")
services: Any = grpc.services("build/bazel/remote/execution/v2/remote_execution.proto")
asset: Any = grpc.protos("build/bazel/remote/asset/v1/remote_asset.proto")
asset_services: Any = grpc.services("build/bazel/remote/asset/v1/remote_asset.proto")
bytestream: Any = grpc.protos("google/bytestream/bytestream.proto")
bytestream_services: Any = grpc.services("google/bytestream/bytestream.proto")
operations: Any = grpc.protos("google/longrunning/operations.proto")
operations_services: Any = grpc.services("google/longrunning/operations.proto")
status: Any = grpc.protos("google/rpc/status.proto")
