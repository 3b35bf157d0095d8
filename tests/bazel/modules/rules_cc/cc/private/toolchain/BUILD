load(":compiler.bzl", "compiler_flag")

# @bazel_tools//tools/cpp:compiler is an alias of this.
compiler_flag(
    name = "compiler",
    visibility = ["//visibility:public"],
)
