"""Rules without dependencies, so that every version of Bazel builds this project offline."""

def _object(ctx):
    out = ctx.actions.declare_file(ctx.label.name + ".o")
    ctx.actions.run_shell(
        inputs = [ctx.file.src],
        outputs = [out],
        command = "cc -fdiagnostics-color -c %s -o %s" % (ctx.file.src.path, out.path),
        mnemonic = "Compile",
        progress_message = "Compiling " + ctx.file.src.short_path,
        use_default_shell_env = True,
    )
    return [DefaultInfo(files = depset([out]))]

c_object = rule(_object, attrs = {"src": attr.label(allow_single_file = True)})

def _step(ctx):
    out = ctx.actions.declare_file(ctx.label.name + ".txt")
    ctx.actions.run_shell(
        inputs = ctx.files.deps,
        outputs = [out],
        command = "(%s) > %s" % (ctx.attr.command, out.path),
        mnemonic = "Step",
        use_default_shell_env = True,
    )
    return [DefaultInfo(files = depset([out]))]

step = rule(_step, attrs = {"command": attr.string(), "deps": attr.label_list()})

def _script_test(ctx):
    script = ctx.actions.declare_file(ctx.label.name + ".sh")
    ctx.actions.write(script, "#!/bin/sh\n" + ctx.attr.script, is_executable = True)
    return [DefaultInfo(executable = script)]

script_test = rule(_script_test, attrs = {"script": attr.string()}, test = True)
