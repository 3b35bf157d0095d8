"""A rule that needs no rule set, so that every version of Bazel runs the same actions."""

def _shell(ctx):
    out = ctx.actions.declare_file(ctx.label.name)
    arguments = [out.path] + [file.path for file in ctx.files.srcs]
    ctx.actions.run_shell(inputs = ctx.files.srcs, outputs = [out], arguments = arguments, command = "out=$1; shift; " + ctx.attr.cmd, use_default_shell_env = True)
    return DefaultInfo(files = depset([out]), executable = out)

_ATTRIBUTES = {"srcs": attr.label_list(allow_files = True), "cmd": attr.string()}

shell = rule(_shell, attrs = _ATTRIBUTES)
shell_test = rule(_shell, attrs = _ATTRIBUTES, test = True)
