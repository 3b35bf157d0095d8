"""C and C++ rules for the host's compiler, with the attributes that abseil uses. `--define=compiler=clang` selects clang."""

load("//cc/private/toolchain:compiler.bzl", "compiler_name")

_LibraryInfo = provider(
    "What a library gives to its dependents. All fields are depsets that cover its dependencies.",
    fields = ["headers", "flags", "archives", "whole_archives", "linkopts", "extensions"],
)

_DRIVERS = {
    "c": {"gcc": "/usr/bin/gcc", "clang": "/usr/bin/clang"},
    "cc": {"gcc": "/usr/bin/g++", "clang": "/usr/bin/clang++"},
}
_SOURCE_EXTENSIONS = _DRIVERS.keys()

def _merged(ctx, field, direct):
    transitive = [getattr(dep[_LibraryInfo], field) for dep in ctx.attr.deps]
    return depset(direct, transitive = transitive, order = "topological")

def _run(ctx, mnemonic, executable, args, inputs, outputs):
    ctx.actions.run(
        executable = executable,
        arguments = [args],
        inputs = inputs,
        outputs = outputs,
        mnemonic = mnemonic,
        progress_message = mnemonic + " %{output}",
        use_default_shell_env = True,
    )

def _compile(ctx, source, headers, flags):
    stem = "_objs/%s/%s" % (ctx.label.name, source.basename)
    obj = ctx.actions.declare_file(stem + ".o")
    dependencies = ctx.actions.declare_file(stem + ".d")
    args = ctx.actions.args()
    args.add_all(["-fPIC", "-iquote", ".", "-iquote", ctx.bin_dir.path])
    args.add_all(flags).add_all(ctx.attr.copts).add_all(ctx.fragments.cpp.copts)
    if source.extension == "cc":
        args.add("-std=c++14").add_all(ctx.fragments.cpp.cxxopts)
    args.add("-MD").add("-MF", dependencies).add("-c", source).add("-o", obj)
    inputs = depset([source], transitive = [headers])
    _run(ctx, "CppCompile", _DRIVERS[source.extension][compiler_name(ctx)], args, inputs, [obj, dependencies])
    return obj, dependencies

def _archive(ctx, objects):
    archive = ctx.actions.declare_file("lib%s.a" % ctx.label.name)
    args = ctx.actions.args().add("rcsD", archive).add_all(objects)
    _run(ctx, "CppArchive", "/usr/bin/ar", args, objects, [archive])
    return archive

def _build(ctx):
    """Returns the library's info, and the files that its own actions make."""
    sources = [file for file in ctx.files.srcs if file.extension in _SOURCE_EXTENSIONS]
    private_headers = [file for file in ctx.files.srcs if file.extension not in _SOURCE_EXTENSIONS]
    headers = _merged(ctx, "headers", private_headers + ctx.files.hdrs + ctx.files.textual_hdrs)
    package = "/".join([part for part in [".", ctx.label.workspace_root, ctx.label.package] if part])
    includes = ["-isystem%s/%s" % (package, folder) for folder in ctx.attr.includes]
    flags = _merged(ctx, "flags", includes + ["-D" + name for name in ctx.attr.defines])
    compiled = [_compile(ctx, source, headers, flags) for source in sources]
    archives = [_archive(ctx, [obj for obj, _ in compiled])] if compiled else []
    info = _LibraryInfo(
        headers = headers,
        flags = flags,
        archives = _merged(ctx, "archives", [] if ctx.attr.alwayslink else archives),
        whole_archives = _merged(ctx, "whole_archives", archives if ctx.attr.alwayslink else []),
        linkopts = _merged(ctx, "linkopts", ctx.attr.linkopts),
        extensions = _merged(ctx, "extensions", [source.extension for source in sources]),
    )
    return info, archives + [file for files in compiled for file in files]

def _library(ctx):
    info, files = _build(ctx)
    return [info, DefaultInfo(files = depset(files))]

def _program(ctx):
    info, _ = _build(ctx)
    program = ctx.actions.declare_file(ctx.label.name)
    args = ctx.actions.args().use_param_file("@%s", use_always = True).add("-o", program)
    args.add("-Wl,--whole-archive").add_all(info.whole_archives).add("-Wl,--no-whole-archive")
    args.add_all(info.archives).add_all(info.linkopts)
    inputs = depset(transitive = [info.whole_archives, info.archives])
    extension = "cc" if "cc" in info.extensions.to_list() else "c"
    _run(ctx, "CppLink", _DRIVERS[extension][compiler_name(ctx)], args, inputs, [program])
    return [DefaultInfo(executable = program, runfiles = ctx.runfiles(ctx.files.data))]

def _attributes(alwayslink):
    files = {name: attr.label_list(allow_files = True) for name in ["srcs", "hdrs", "textual_hdrs", "data"]}
    strings = {name: attr.string_list() for name in ["copts", "defines", "includes", "linkopts"]}
    return files | strings | {
        "alwayslink": attr.bool(default = alwayslink),
        "deps": attr.label_list(providers = [_LibraryInfo]),
        # Ignored: all links are static.
        "linkstatic": attr.bool(),
    }

cc_library = rule(_library, attrs = _attributes(alwayslink = False), fragments = ["cpp"])
cc_binary = rule(_program, attrs = _attributes(alwayslink = True), fragments = ["cpp"], executable = True)
cc_test = rule(_program, attrs = _attributes(alwayslink = True), fragments = ["cpp"], test = True)
