# Added to a copy of tests/bazel/library. Nothing is sent to the cluster while it runs on the client.
genrule(
    name = "silent",
    outs = ["silent.txt"],
    cmd = "sleep $$SILENCE; touch $@",
    tags = ["no-remote"],
)
