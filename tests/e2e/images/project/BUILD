load(":image.bzl", "IMAGE")
load(":rules.bzl", "requests")

# As rbe_configs_gen writes it.
platform(
    name = "generated",
    exec_properties = {
        "container-image": IMAGE,
        "OSFamily": "Linux",
    },
    parents = ["@platforms//host"],
)

genrule(
    name = "hello",
    srcs = ["hello.c"],
    outs = ["hello.txt"],
    cmd = "tcc -o /tmp/hello $< && /tmp/hello >$@",
)

# Runs what --define=script gives it. The number in --define=run keeps it from being cached.
genrule(
    name = "script",
    outs = ["script.txt"],
    cmd = "($(script)) >$@ # $(run)",
)

[genrule(
    name = "%s%d" % (node, number),
    outs = ["%s%d.release" % (node, number)],
    cmd = "cat /etc/os-release >$@; echo >>$@; echo changed >/etc/os-release # $(run)",
    exec_properties = {"worker-name": node},
) for node in ["one", "two", "three"] for number in range(10)]

filegroup(
    name = "thirty",
    srcs = ["%s%d" % (node, number) for node in ["one", "two", "three"] for number in range(10)],
)

filegroup(
    name = "each",
    srcs = ["one0", "two0", "three0"],
)

requests(
    name = "requests",
    tool = "worker.sh",
)
