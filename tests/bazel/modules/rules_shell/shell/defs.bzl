"""Programs and tests that are one shell script."""

def _script(ctx):
    program = ctx.actions.declare_file(ctx.label.name)
    ctx.actions.symlink(output = program, target_file = ctx.files.srcs[0], is_executable = True)
    return [DefaultInfo(executable = program, runfiles = ctx.runfiles(ctx.files.srcs + ctx.files.data))]

_ATTRIBUTES = {name: attr.label_list(allow_files = True) for name in ["srcs", "data"]}

sh_binary = rule(_script, attrs = _ATTRIBUTES, executable = True)
sh_test = rule(_script, attrs = _ATTRIBUTES, test = True)
