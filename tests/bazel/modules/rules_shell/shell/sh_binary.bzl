"""@bazel_tools loads sh_binary from this file."""

load(":defs.bzl", _sh_binary = "sh_binary")

sh_binary = _sh_binary
