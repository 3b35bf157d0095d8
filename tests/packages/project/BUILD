load(":run.bzl", "run")

# The inputs are many and the program is named like a compiler, so that the node stages them as an overlay.
run(
    name = "view",
    srcs = [
        "input.txt",
        ":many",
    ],
    out = "view.txt",
    program = "view-linux-cc",
)

genrule(
    name = "many",
    outs = ["many/%d" % number for number in range(100)],
    cmd = "for file in $(OUTS); do echo $$file >$$file; done",
)

# Runs until the test creates /opt/gates/finish on the node's system. Fails the build if it gets SIGTERM.
genrule(
    name = "waits",
    outs = ["waits.txt"],
    cmd = "trap 'exit 1' TERM; until [ -e /opt/gates/finish ]; do sleep 0.1; done; echo finished >$@",
)
