"""Runs a program without a shell."""

def _run(ctx):
    ctx.actions.run(
        executable = ctx.file.program,
        arguments = [ctx.outputs.out.path],
        inputs = ctx.files.srcs,
        outputs = [ctx.outputs.out],
        use_default_shell_env = True,
    )

run = rule(
    implementation = _run,
    attrs = {"program": attr.label(allow_single_file = True), "srcs": attr.label_list(allow_files = True), "out": attr.output()},
)
