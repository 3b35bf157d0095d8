"""Finds the code with which this workspace's Bazel detects a local C++ compiler."""

_FILES = ["unix_cc_configure.bzl", "lib_cc_configure.bzl"]
_FUNCTION = "configure_unix_toolchain"

# Empty if MODULE.bazel has no such dependency. Bazel itself has one, whose canonical name then serves.
_RULES_CC = "%{rules_cc}"

# The config sets this variable to `image`.
PLACE = "BBB_DETECT_CC_IN"

def _has(ctx, neighbor, path):
    return ctx.path(Label(neighbor)).dirname.get_child(path).exists

def _takes_three_arguments(source):
    parameters = source.partition("\ndef %s(" % _FUNCTION)[2].partition(")")[0].split(",")
    parameters = [it for it in parameters if it.strip()]
    return len(parameters) >= 3 and all(["=" in it or "*" in it for it in parameters[3:]])

def _detection_impl(ctx):
    built_in = "@bazel_tools//tools/cpp"
    rules_cc = "@" + (_RULES_CC or ("@rules_cc+" if "+" in ctx.name else "@rules_cc~"))
    package = rules_cc + "//cc/private/toolchain"

    def rules_cc_has(name):
        return _has(ctx, rules_cc + "//cc:defs.bzl", "private/toolchain/" + name)

    # Before version 8, Bazel uses its own code, unless rules_cc is a module of 0.0.11 or later.
    if _has(ctx, built_in + ":BUILD", "BUILD.tpl"):
        if not ctx.attr.has_modules or not rules_cc_has("validate_static_library.sh.tpl"):
            package = built_in

    # The code is private, so a later version may lack it. That must fail only the builds with the config.
    source = ""
    if package == built_in or all([rules_cc_has(it) for it in _FILES]):
        source = "".join([ctx.read(Label(package + ":" + it)) for it in _FILES])
    lines = ["detect = None"]
    if _takes_three_arguments(source):
        lines = ['load("%s:%s", "%s")' % (package, _FILES[0], _FUNCTION), "detect = " + _FUNCTION]

    # The code names its environment variables in string literals.
    variables = {it: None for it in source.split('"') if it.isupper() and it.replace("_", "").isalnum()}
    ctx.file("BUILD")
    ctx.file("defs.bzl", "\n".join(lines + [
        "IS_ON_CLIENT = %r" % (ctx.os.environ.get(PLACE) == "client"),
        "RULES_CC = %r" % rules_cc,
        "VARIABLES = %r" % sorted(variables),
    ]))

_detection = repository_rule(_detection_impl, attrs = {"has_modules": attr.bool()}, environ = [PLACE], local = True)

def repository(name = "%{repository}_detection", has_modules = False):
    _detection(name = name, has_modules = has_modules)

def reproducible(module_ctx):
    """Keeps an extension out of the lock file. Both `watch` and this came with Bazel 7.1."""
    return module_ctx.extension_metadata(reproducible = True) if hasattr(module_ctx, "watch") else None

def _extension_impl(module_ctx):
    repository(has_modules = True)
    return reproducible(module_ctx)

detection = module_extension(_extension_impl)
