"""The C++ toolchain that Bazel would configure if it ran in the image.

Bazel's detection of a local compiler runs unchanged, but its commands are remote actions.
"""

load("@%{repository}_detection//:defs.bzl", "RULES_CC", "VARIABLES", "detect")
load(":detection.bzl", "reproducible")

# The config sets this variable to `image`.
_PLACE = "BBB_DETECT_CC_IN"

# These describe the client. With the second, all variables would be copied into the toolchain.
_IGNORED = ["PATH", "HOMEBREW_RUBY_PATH"]
_VARIABLES = [it for it in VARIABLES if it not in _IGNORED]

# The folders that Bazel gives to actions, whatever the image says, in the order of a usual shell.
_ACTION_PATH = "/usr/local/bin:/usr/bin:/bin"

def _warn(text):
    # buildifier: disable=print
    print("WARNING: " + text)

def _quoted(text):
    return "'%s'" % text.replace("'", "'\\''")

def _shell(ctx, script, environment = {}):
    """Runs a script in the image. Its exit code goes to stdout, so that a refused flag is cached too."""
    script = "(%s\n) </dev/null; code=$?; printf '\\n%%s' $code; [ $code -lt 128 ]" % script
    result = ctx.execute(["/bin/sh", "-c", script], environment = dict(environment, LC_ALL = "C"), timeout = 300)
    if result.return_code != 0:
        fail("a command in the image was interrupted: " + result.stderr)
    stdout, _, code = result.stdout.rpartition("\n")
    return struct(stdout = stdout, stderr = result.stderr, return_code = int(code))

def _probe(ctx):
    """Returns the lines of probe.sh as a dict."""
    variable = ctx.os.environ.get("CC", "").strip()
    script = ctx.read(Label(":probe.sh")).replace("\r", "")
    result = _shell(ctx, "set -- %s\n%s" % (_quoted(ctx.attr.compiler or variable), script))
    facts = dict([it.split("=", 1) for it in result.stdout.splitlines() if "=" in it])
    if result.return_code != 0 or "compiler" not in facts:
        fail("cannot use the image's compiler:\n" + result.stdout)
    if ctx.attr.compiler and variable not in ["", ctx.attr.compiler, facts["found"], facts["compiler"]]:
        _warn("CC=%s is ignored, because `setup bazel` got --compiler=%s" % (variable, ctx.attr.compiler))
    return facts

def _image_context(ctx, facts, labels):
    """Returns a repository_ctx whose programs are the image's. `labels` gets each resolved label, by its path."""
    environ = {it: facts["default." + it] for it in _VARIABLES if "default." + it in facts}
    environ.update({it: ctx.os.environ[it] for it in _VARIABLES if it in ctx.os.environ})
    environ["CC"] = facts["compiler"]

    def path(name):
        if type(name) == "Label":
            labels[str(ctx.path(name))] = name
        return ctx.path(name)

    def which(name):
        found = facts.get("tool." + name)
        if found == None:
            found = _shell(ctx, 'path=$(command -v %s) && [ -f "$path" ] && echo "$path"' % _quoted(name)).stdout.strip()
        return ctx.path(found) if found else None

    def execute(arguments, environment = {}):
        lines = []
        words = []
        for word in [str(it) for it in arguments]:
            if word in labels or word.startswith("%s/" % ctx.path(".")):
                copy = "./probe-" + ctx.path(word).basename
                lines.append("printf %s {0} >{1}; chmod +x {1}".format(_quoted(ctx.read(labels.get(word, word))), _quoted(copy)))
                word = copy
            words.append(word)
        if words[0] == facts["compiler"]:
            # Some versions recognize GCC only by the name `gcc`.
            words[0] = facts["found"]
        if words[0].startswith("/"):
            lines.append("export PATH=" + _ACTION_PATH)
        return _shell(ctx, "\n".join(lines + [" ".join([_quoted(it) for it in words])]), environment)

    return struct(
        execute = execute,
        file = ctx.file,
        getenv = environ.get,
        os = struct(arch = facts["machine"], environ = environ, name = "linux"),
        path = path,
        symlink = ctx.symlink,
        template = ctx.template,
        which = which,
    )

def _resolve_loads(ctx, labels):
    """This repository cannot see the dependencies of rules_cc, so it loads the originals of linked files."""
    text = ctx.read("BUILD").replace('"@rules_cc//', '"%s//' % RULES_CC)
    originals = {ctx.path(path).realpath: label for path, label in labels.items()}
    for file in ctx.path(".").readdir():
        if file.realpath in originals:
            text = text.replace('load(":%s"' % file.basename, 'load("%s"' % originals[file.realpath])
    ctx.file("BUILD", text, executable = False)

def _toolchain_impl(ctx):
    # A query or `bazel vendor` without the config gets only this, and needs no cluster.
    ctx.file("BUILD", "\n".join([
        'package(default_deprecation = "it needs --config=%{config}", default_visibility = ["//visibility:public"])',
        'filegroup(name = "cc-compiler-%{cpu}")',
    ]))
    place = ctx.os.environ.get(_PLACE)
    if not place:
        return
    if place != "client" and _shell(ctx, "[ -e BUILD ]").return_code == 0:
        fail("Bazel needs --remote_executor to examine the image's compiler. Build without --config=%{config}, " +
             "or add --repo_env=%s=client to use this machine's compiler" % _PLACE)
    labels = {}
    image = _image_context(ctx, _probe(ctx), labels)
    for variable in ["GCOV", "BAZEL_LLVM_COV", "BAZEL_LLVM_PROFDATA"]:
        program = image.getenv(variable)
        if program and not image.which(program):
            _warn("the image lacks %s=%s, so coverage can be empty" % (variable, program))
    detect(image, "%{cpu}", {})
    _resolve_loads(ctx, labels)

_toolchain = repository_rule(
    _toolchain_impl,
    attrs = {"compiler": attr.string()},
    environ = _VARIABLES + [_PLACE],
    remotable = True,
)

def repository(name = "%{repository}"):
    _toolchain(name = name, **_ATTRIBUTES)

def _extension_impl(module_ctx):
    repository()
    return reproducible(module_ctx)

toolchain = module_extension(_extension_impl)
