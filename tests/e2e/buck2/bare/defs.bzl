def _hello(ctx):
    out = ctx.actions.declare_output("out")
    ctx.actions.run(["sh", "-c", "echo hello >$0", out.as_output()], category = "hello", allow_cache_upload = True)
    return [DefaultInfo(default_output = out)]

def _own(ctx):
    local = ExecutionPlatformInfo(
        label = ctx.label.raw_target(),
        configuration = ConfigurationInfo(constraints = {}, values = {}),
        executor_config = CommandExecutorConfig(local_enabled = True, remote_enabled = False),
    )
    return [DefaultInfo(), ExecutionPlatformRegistrationInfo(platforms = [local])]

hello = rule(impl = _hello, attrs = {})
own = rule(impl = _own, attrs = {})
