load("@rules_cc//cc:defs.bzl", "cc_binary")

# As in abseil and protobuf.
package(features = ["layering_check", "parse_headers"])

cc_binary(name = "tool", srcs = ["tool.c"])

genrule(
    name = "made",
    outs = ["made.txt"],
    cmd = select({"@platforms//os:linux": "$(execpath :tool) >$@"}),
    tools = [":tool"],
)
