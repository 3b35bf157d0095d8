"""Prints the status that gRPC's C++ library reports for a call. Arguments: the address, and the file of its CA."""

import sys
from pathlib import Path

import grpc

address, certificate = sys.argv[1:]
trusted = grpc.ssl_channel_credentials(Path(certificate).read_bytes())
with grpc.secure_channel(address, trusted, [("grpc.enable_http_proxy", 0)]) as channel:
    # A failed connection would be UNAVAILABLE too.
    grpc.channel_ready_future(channel).result(60)
    try:
        channel.unary_unary("/build.bazel.remote.execution.v2.Capabilities/GetCapabilities")(b"", timeout=60)
    except grpc.RpcError as error:
        print(error.code().name)
