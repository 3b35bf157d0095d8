"""One action of a tool that can be a persistent worker. Its output is NAME.out."""

def _work(ctx):
    declare = ctx.actions.declare_directory if ctx.attr.makes_folder else ctx.actions.declare_file
    output = declare(ctx.label.name + ".out")
    paths = {"bin": ctx.bin_dir.path, "out": output.path}
    request = ctx.actions.args().add_all([word.format(**paths) for word in ctx.attr.request])
    request.use_param_file("@%s", use_always = True).set_param_file_format("multiline")
    ctx.actions.run(
        executable = "/usr/bin/env",
        arguments = [word.format(**paths) for word in ctx.attr.command] + [request],
        env = {"PATH": "/usr/bin:/usr/local/bin"},
        tools = ctx.files.tools,
        inputs = ctx.files.srcs,
        outputs = [output],
        mnemonic = ctx.attr.mnemonic,
        execution_requirements = {"supports-workers": "1", "requires-worker-protocol": ctx.attr.protocol},
    )
    return DefaultInfo(files = depset([output]))

work = rule(
    _work,
    attrs = {
        "command": attr.string_list(),
        "makes_folder": attr.bool(),
        "mnemonic": attr.string(),
        "protocol": attr.string(default = "proto"),
        "request": attr.string_list(),
        "srcs": attr.label_list(allow_files = True),
        "tools": attr.label_list(allow_files = True),
    },
)
