load("@rules_shell//shell:defs.bzl", "sh_test")

# Only the image has this compiler. The value of --define=run keeps an action from being cached.
genrule(
    name = "hello",
    srcs = ["hello.c"],
    outs = ["hello.txt"],
    cmd = "tcc -o /tmp/hello $< && /tmp/hello >$@ # $(run)",
)

genrule(
    name = "unsuitable",
    outs = ["unsuitable.txt"],
    cmd = "touch $@",
    exec_properties = {"Arch": "s390x"},
)

# Reports its start to the suite's web server, and runs until that serves the file $(run).
genrule(
    name = "waits",
    outs = ["waits.txt"],
    cmd = "wget -qO /dev/null $(gates)/?started=$(run) && until wget -qO $@ $(gates)/$(run) 2>/dev/null; do sleep 0.5; done",
    exec_properties = {"network": "on"},
)

sh_test(
    name = "edits",
    srcs = ["edits.sh"],
    args = ["$(gates)", "$(run)"],
    data = ["hello.c"],
    exec_properties = {"network": "on"},
)

# Needs the cluster after the fault.
genrule(
    name = "follows",
    srcs = ["hello.c", "waits.txt"],
    outs = ["follows.txt"],
    cmd = "tcc -run $(location hello.c) | cat $(location waits.txt) - | xargs >$@",
)

# Runs without an image, so it sees parts of the pod's own file system.
genrule(
    name = "view",
    outs = ["view.txt"],
    cmd = "(id -un; env; find / -name proc -prune -o -name tls.key -print -o -name policy.toml -print || true) >$@",
)
