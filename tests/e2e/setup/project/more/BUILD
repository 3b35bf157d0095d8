load("@rules_cc//cc:defs.bzl", "cc_binary", "cc_library", "cc_test")

# As in abseil and protobuf.
package(features = ["layering_check", "parse_headers"])

cc_binary(name = "tool", srcs = ["tool.c"])

genrule(
    name = "made",
    outs = ["made.txt"],
    cmd = select({"@@platforms//os:linux": "$(execpath :tool) >$@"}),
    tools = [":tool"],
)

cc_library(name = "zero", srcs = ["zero.cc"])

# It needs the C++ library only through a shared library.
cc_test(name = "zero_test", size = "small", srcs = ["zero_test.c"], deps = [":zero"])
