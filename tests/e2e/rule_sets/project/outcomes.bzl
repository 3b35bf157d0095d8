"""The targets that each language has."""

def outcomes(binary, test, **attributes):
    """A program, its output and two tests. The program prints a URL, and fails if it has an argument."""
    binary(name = "program", **attributes)
    test(name = "passes", **attributes)
    test(name = "fails", args = ["fail"], **attributes)
    native.genrule(name = "run", outs = ["printed.txt"], tools = [":program"], cmd = "$(execpath :program) >$@")
