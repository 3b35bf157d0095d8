"""Compiles one Java class with the tool in Compiler.java."""

def _java_class(ctx):
    source = ctx.actions.declare_file(ctx.label.name + ".java")
    ctx.actions.write(source, "public class %s { %s }\n" % (ctx.label.name, ctx.attr.body))
    output = ctx.actions.declare_file(ctx.label.name + ".class")
    arguments = ctx.actions.args().add("-d", output.dirname).add(source)
    arguments.use_param_file("@%s", use_always = True).set_param_file_format("multiline")
    ctx.actions.run(
        executable = "/usr/bin/java",
        tools = [ctx.file._compiler],
        arguments = ["-cp", ctx.file._compiler.dirname, "Compiler", arguments],
        inputs = [source],
        outputs = [output],
        mnemonic = "Javac",
        execution_requirements = {"supports-workers": "1"},
    )
    return DefaultInfo(files = depset([output]))

java_class = rule(
    _java_class,
    attrs = {
        "body": attr.string(),
        "_compiler": attr.label(default = ":Compiler.class", allow_single_file = True, cfg = "exec"),
    },
)
