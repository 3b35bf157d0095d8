"""The file from which workspaces load sh_test."""

load(":defs.bzl", _sh_test = "sh_test")

sh_test = _sh_test
