# The value of --define=version stands for the sources.
[genrule(
    name = "part%d" % number,
    outs = ["part%d.txt" % number],
    cmd = "echo $(version) %d >$@" % number,
) for number in range(10)]
