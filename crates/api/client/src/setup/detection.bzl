"""Finds the code with which this workspace's Bazel detects a local C++ compiler."""

_FILE = "unix_cc_configure.bzl"

# Empty if MODULE.bazel has no such dependency. Bazel itself has one, whose canonical name then serves.
_RULES_CC = "%{rules_cc}"

def _has(ctx, package, name):
    return ctx.path(Label(package + ":BUILD")).dirname.get_child(name).exists

def _detection_impl(ctx):
    built_in = "@bazel_tools//tools/cpp"
    rules_cc = "@" + (_RULES_CC or ("@rules_cc+" if "+" in ctx.name else "@rules_cc~"))
    package = rules_cc + "//cc/private/toolchain"

    # Before version 8, Bazel uses its own code, unless rules_cc is a module of 0.0.11 or later.
    if _has(ctx, built_in, "BUILD.tpl"):
        if not ctx.attr.has_modules or not _has(ctx, package, "validate_static_library.sh.tpl"):
            package = built_in

    # The code names its environment variables in string literals.
    source = "".join([ctx.read(Label(package + ":" + it)) for it in [_FILE, "lib_cc_configure.bzl"]])
    variables = {it: None for it in source.split('"') if it.isupper() and it.replace("_", "").isalnum()}
    ctx.file("BUILD")
    ctx.file("defs.bzl", "\n".join([
        'load("%s:%s", "configure_unix_toolchain")' % (package, _FILE),
        "detect = configure_unix_toolchain",
        "RULES_CC = %r" % rules_cc,
        "VARIABLES = %r" % sorted(variables),
    ]))

_detection = repository_rule(_detection_impl, attrs = {"has_modules": attr.bool()}, local = True)

def repository(name = "%{repository}_detection", has_modules = False):
    _detection(name = name, has_modules = has_modules)

def reproducible(module_ctx):
    """Keeps an extension out of the lock file. Both `watch` and this came with Bazel 7.1."""
    return module_ctx.extension_metadata(reproducible = True) if hasattr(module_ctx, "watch") else None

def _extension_impl(module_ctx):
    repository(has_modules = True)
    return reproducible(module_ctx)

detection = module_extension(_extension_impl)
