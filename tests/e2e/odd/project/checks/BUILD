# Tests with every kind of outcome.
load("@rules_shell//shell:defs.bzl", "sh_test")

[sh_test(
    name = name,
    size = "small",
    srcs = [name + ".sh"],
) for name in [
    "passes",
    "fails",
    "hangs",
    "keeps_outputs",
]]

sh_test(
    name = "flaky",
    size = "small",
    srcs = ["flaky.sh"],
    flaky = True,
)

sh_test(
    name = "sharded",
    size = "small",
    srcs = ["sharded.sh"],
    shard_count = 5,
)

genrule(
    name = "cannot_build",
    outs = ["cannot_build.txt"],
    cmd = "echo words of a failing action; echo complaint of a failing action >&2; echo half >$@; exit 7",
)
