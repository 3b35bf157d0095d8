load("@rules_python//python:defs.bzl", "py_binary", "py_library", "py_runtime", "py_runtime_pair", "py_test")
load("//:outcomes.bzl", "outcomes")

py_library(name = "url", srcs = ["build_url.py"], data = ["url.txt"], imports = ["."])

outcomes(py_binary, py_test, srcs = ["main.py"], main = "main.py", deps = [":url"])

py_runtime(name = "runtime", interpreter_path = "/usr/bin/python3", python_version = "PY3")

py_runtime_pair(name = "runtimes", py3_runtime = ":runtime")

toolchain(name = "toolchain", toolchain = ":runtimes", toolchain_type = "@bazel_tools//tools/python:toolchain_type")
