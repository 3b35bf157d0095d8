"""A rule whose actions run one after another, in a persistent worker."""

def _requests(ctx):
    outputs = []
    for number in range(3):
        output = ctx.actions.declare_file("request%d" % number)
        arguments = ctx.actions.args().add(output).use_param_file("@%s", use_always = True).set_param_file_format("multiline")
        ctx.actions.run(
            executable = ctx.file.tool,
            tools = [ctx.file.tool],
            arguments = [arguments],
            inputs = outputs[-1:],
            outputs = [output],
            mnemonic = "Request",
            execution_requirements = {"supports-workers": "1", "requires-worker-protocol": "json"},
        )
        outputs.append(output)
    return DefaultInfo(files = depset(outputs))

requests = rule(_requests, attrs = {"tool": attr.label(allow_single_file = True)})
