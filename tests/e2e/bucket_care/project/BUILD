# The suite writes the sources. The first library is large enough to be stored in chunks.
SIZES = [600000] + [20000] * 7

[
    genrule(
        name = "library%d" % number,
        srcs = ["%d.txt" % number],
        outs = ["%d.lib" % number],
        cmd = "seq $$(cat $<) $$(($$(cat $<) + %d)) >$@" % size,
    )
    for number, size in enumerate(SIZES)
]

genrule(
    name = "program",
    srcs = ["%d.lib" % number for number in range(len(SIZES))],
    outs = ["program.txt"],
    cmd = "cat $(SRCS) | sha256sum >$@",
)
