"""Generated C++ libraries that compile in milliseconds."""

load("@rules_cc//cc:defs.bzl", "cc_library")

def _text_file(ctx):
    ctx.actions.write(ctx.outputs.out, ctx.attr.text)

text_file = rule(_text_file, attrs = {"out": attr.output(), "text": attr.string()})

def part(number):
    """Declares the library part_NUMBER. The parts depend on each other as a binary tree.

    Args:
      number: from 0. Every sixteenth part has a table of 2 MB; the others' grow with their number.
    """
    name = "part_%d" % number
    parents = ["part_%d" % ((number - 1) // 2)] if number else []
    table_bytes = 2000000 if number % 16 == 15 else 1 + 500 * number
    header = '#include "%s.h"\n' % name
    files = {
        name + ".h": "".join(['#include "%s.h"\n' % parent for parent in parents]) + "int %s();\n" % name,
        name + ".cc": header + "int %s() { return %s; }\n" % (name, " + ".join(["1"] + [parent + "()" for parent in parents])),
        name + "_table.cc": header + "char %s_table[%d] = {1};\n" % (name, table_bytes),
    }
    for path, text in files.items():
        text_file(name = path.replace(".", "_"), out = path, text = text)
    cc_library(name = name, srcs = [name + ".cc", name + "_table.cc"], hdrs = [name + ".h"], deps = parents)
