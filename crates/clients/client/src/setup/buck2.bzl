# The platform property for each name of a constraint value.
_MACHINES = {
    "arm64": ("Arch", "arm64"),
    "linux": ("OSFamily", "linux"),
    "macos": ("OSFamily", "macos"),
    "windows": ("OSFamily", "windows"),
    "x86_64": ("Arch", "amd64"),
}

def _machine(configuration):
    # A value is a target, like `os:linux`, or a subtarget, like `os:os[linux]`.
    labels = [str(it.label) for it in configuration.constraints.values()]
    names = [it.rstrip("]").replace("[", ":").split(":")[-1] for it in labels]
    return dict([_MACHINES[it] for it in names if it in _MACHINES])

def _platform(base, attrs):
    properties = _machine(base.configuration) | attrs.properties
    if not attrs.remote:
        # Properties are in the cache key. This one keeps the results of a client's tools apart from the workers'.
        host = [host_info().os, host_info().arch]
        properties["client"] = ",".join([name for part in host for name in dir(part) if getattr(part, name)])
    return ExecutionPlatformInfo(
        label = base.label,
        configuration = base.configuration,
        executor_config = CommandExecutorConfig(
            remote_enabled = attrs.remote,
            remote_cache_enabled = True,
            # Beside the workers, this machine runs only the actions that ask for it.
            local_enabled = True,
            use_limited_hybrid = True,
            # Such an action has the workers' cache key, but not their tools.
            allow_cache_uploads = not attrs.remote,
            remote_execution_properties = properties,
            remote_execution_use_case = "buck2-default",
            remote_output_paths = "output_paths",
            use_windows_path_separators = properties.get("OSFamily") == "windows",
        ),
    )

def _impl(ctx):
    plain = struct(label = ctx.label.raw_target(), configuration = ConfigurationInfo(constraints = {}, values = {}))
    base = ctx.attrs.base[ExecutionPlatformRegistrationInfo] if ctx.attrs.base else struct(platforms = [plain])
    kept = {it: getattr(base, it) for it in ["exec_marker_constraint", "fallback"] if getattr(base, it, None) != None}
    platforms = [_platform(it, ctx.attrs) for it in base.platforms]
    return [DefaultInfo(), ExecutionPlatformRegistrationInfo(platforms = platforms, **kept)]

execution_platforms = rule(
    doc = "The execution platforms of `base`, with their configurations and another executor.",
    impl = _impl,
    attrs = {
        "base": attrs.option(attrs.dep(providers = [ExecutionPlatformRegistrationInfo]), default = None),
        "properties": attrs.dict(attrs.string(), attrs.string(), default = {}),
        "remote": attrs.bool(default = True),
    },
)
