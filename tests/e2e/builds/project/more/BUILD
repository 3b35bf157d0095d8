# Added to the project of the suite `events`.
load("//:rules.bzl", "step")

# Prints 3 MB.
step(
    name = "noisy",
    command = "seq -f 'line %g of a long log, in which every line looks much like the one before' 40000 >&2",
)

step(
    name = "gated",
    command = 'until [ -e "$GATES/open" ]; do sleep 0.1; done',
)
