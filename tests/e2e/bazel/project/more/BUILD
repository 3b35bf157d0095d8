# Added to a copy of tests/bazel/library.
load("@rules_cc//cc:defs.bzl", "cc_binary")

cc_binary(
    name = "count",
    srcs = ["count.cc"],
    deps = ["//:part_3"],
)

# More of them than the node has slots. The odd duration is how the suite finds them.
[genrule(
    name = "endless_%d" % number,
    outs = ["endless_%d.txt" % number],
    cmd = "sleep 86305.5; touch $@",
) for number in range(6)]

filegroup(
    name = "endless",
    srcs = ["endless_%d" % number for number in range(6)],
)
