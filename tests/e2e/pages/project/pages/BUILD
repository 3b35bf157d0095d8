# Added to the project of the suite `events`.
load("//:rules.bzl", "script_test", "step")
load(":rules.bzl", "report")

# Markup in a label, file names, file contents, an argument and a log.
report(name = "<script>alert(1)<script>")

script_test(
    name = "markup_test",
    script = "echo '</pre><script>alert(1)</script><img src=x onerror=alert(1)>'; exit 1",
)

step(
    name = "random",
    command = "cat /proc/sys/kernel/random/uuid",
)

[step(
    name = "slow_%d" % number,
    command = """
echo 'step one' >&2
until [ -e "$GATES/one" ]; do sleep 0.1; done
echo 'step two' >&2
until [ -e "$GATES/two" ]; do sleep 0.1; done
""",
    tags = ["manual"],
) for number in range(6)]

filegroup(
    name = "slow",
    srcs = ["slow_%d" % number for number in range(6)],
    tags = ["manual"],
)
