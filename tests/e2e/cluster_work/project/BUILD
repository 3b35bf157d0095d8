# Actions of known duration. The duration identifies each action in the process list.
[genrule(
    name = "slow_%d" % number,
    outs = ["slow_%d.txt" % number],
    cmd = "/bin/sleep 2.77%d; echo %d >$@" % (number, number),
) for number in range(6)]
