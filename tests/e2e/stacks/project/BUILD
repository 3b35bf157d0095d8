[genrule(
    name = stack,
    srcs = ["stack.sh"],
    outs = [stack + ".txt"],
    cmd = "bash $< %s >$@" % stack,
) for stack in ["java", "python", "node", "go", "rust", "postgresql", "bubblewrap"]]
