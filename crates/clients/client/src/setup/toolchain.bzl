"""The C++ toolchain that Bazel would configure if it ran in the image.

Bazel's detection of a local compiler runs unchanged, but its commands are remote actions.
"""

load("@%{repository}_detection//:defs.bzl", "IS_ON_CLIENT", "RULES_CC", "VARIABLES", "detect")
load(":detection.bzl", "PLACE", "reproducible")

# With the value 1, a variable that names no usable program of the image counts as unset.
_IGNORE_CLIENT_TOOLS = "BBB_IGNORE_CLIENT_TOOLS"

# The variables that name a program which only coverage needs.
_COVERAGE_TOOLS = ["GCOV", "BAZEL_LLVM_COV", "BAZEL_LLVM_PROFDATA"]

# These describe the client. With the second, all variables would be copied into the toolchain.
_IGNORED = ["PATH", "HOMEBREW_RUBY_PATH"]
_VARIABLES = [it for it in VARIABLES if it not in _IGNORED]

# The folders that Bazel gives to actions, whatever the image says, in the order of a usual shell.
_ACTION_PATH = "/usr/local/bin:/usr/bin:/bin"

def _warn(text):
    # buildifier: disable=print
    print("WARNING: " + text)

def _unsupported(reason):
    fail("this workspace's rules_cc does not fit the files that `setup bazel` wrote, because %s. " % reason +
         "Update buildbuildbuild and run `setup bazel --image` again with your earlier flags, or use an earlier rules_cc")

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

def _which(ctx, name):
    return _shell(ctx, 'path=$(command -v %s) && [ -f "$path" ] && echo "$path"' % _quoted(name)).stdout.strip()

def _reject(ctx, variable, problem, report = fail):
    """Reports a variable whose program is unusable. A shell's variable looks like one of --repo_env, so only the user can waive it."""
    setting = "%s=%s" % (variable, ctx.os.environ[variable])
    if ctx.os.environ.get(_IGNORE_CLIENT_TOOLS) == "1":
        _warn("%s is ignored, because of %s" % (setting, _IGNORE_CLIENT_TOOLS))
        return
    report("\n".join([
        "the image cannot use %s: %s" % (setting, problem),
        "%s comes from --repo_env, or from the environment of your shell." % variable,
        "To have your remote builds ignore all variables whose programs the image cannot use, add this line to ~/.bazelrc:",
        "    build:%{config} --repo_env=" + _IGNORE_CLIENT_TOOLS + "=1",
    ]))

def _probe(ctx, compiler):
    """Returns the facts that probe.sh prints, and its error if it fails."""
    script = ctx.read(Label(":probe.sh")).replace("\r", "")
    result = _shell(ctx, "set -- %s\n%s" % (_quoted(compiler), script))
    lines = result.stdout.splitlines()
    facts = [it for it in lines if "=" in it.partition(" ")[0]]
    messages = "\n".join([it for it in lines if it not in facts])
    facts = dict([it.split("=", 1) for it in facts])
    return facts, None if result.return_code == 0 and "compiler" in facts else messages or result.stdout

def _find_compiler(ctx):
    """Returns the facts of the compiler that --compiler, CC or the image chooses."""
    variable = ctx.os.environ.get("CC", "").strip()
    facts, error = _probe(ctx, ctx.attr.compiler or variable)
    if error and variable and not ctx.attr.compiler:
        _reject(ctx, "CC", error)
        facts, error = _probe(ctx, "")
    if error:
        fail("cannot use the image's compiler:\n" + error)
    if ctx.attr.compiler and variable not in ["", ctx.attr.compiler, facts["found"], facts["compiler"]]:
        _warn("CC=%s is ignored, because `setup bazel` got --compiler=%s" % (variable, ctx.attr.compiler))
    return facts

def _image_variables(ctx, facts):
    """Returns the client's variables, without the programs and include folders that only the client has."""
    environ = {it: facts["default." + it] for it in _VARIABLES if "default." + it in facts}
    environ.update({it: ctx.os.environ[it] for it in _VARIABLES if it in ctx.os.environ})
    environ["CC"] = facts["compiler"]
    for variable in ["AR"] + _COVERAGE_TOOLS:
        program = environ.get(variable, "").strip()
        if not program or facts.get("tool." + program) or _which(ctx, program):
            continue
        if variable in _COVERAGE_TOOLS:
            _reject(ctx, variable, "it has no such program, so coverage can be empty", _warn)
        else:
            _reject(ctx, variable, "it has no such program")
        if ctx.os.environ.get(_IGNORE_CLIENT_TOOLS) == "1":
            environ.pop(variable)

    # Each folder would be in the command of each action. A relative one would become a path on the client.
    folders = environ.pop("CPLUS_INCLUDE_PATH", "").split(":")
    folders = [it for it in folders if it.startswith("/") and _shell(ctx, "[ -d %s ]" % _quoted(it)).return_code == 0]
    if folders:
        environ["CPLUS_INCLUDE_PATH"] = ":".join(folders)
    return environ

def _image_context(ctx, facts, labels):
    """Returns a repository_ctx whose programs are the image's. `labels` gets each resolved label, by its path."""
    environ = _image_variables(ctx, facts)

    def path(name):
        if type(name) == "Label":
            labels[str(ctx.path(name))] = name
        return ctx.path(name)

    def which(name):
        found = facts.get("tool." + name)
        if found == None:
            found = _which(ctx, name)
        return ctx.path(found) if found else None

    def execute(arguments, environment = {}, **others):
        if others:
            _unsupported("it runs a command with " + ", ".join(others))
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

    def missing(name):
        return lambda *_arguments, **_named: _unsupported("it calls repository_ctx." + name)

    return struct(**dict(
        {it: missing(it) for it in dir(ctx)},
        execute = execute,
        file = ctx.file,
        getenv = environ.get,
        os = struct(arch = facts["machine"], environ = environ, name = "linux"),
        path = path,
        symlink = ctx.symlink,
        template = ctx.template,
        which = which,
    ))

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
    if not ctx.os.environ.get(PLACE):
        return
    if not detect:
        _unsupported("its function that detects a compiler has moved or changed")
    if not IS_ON_CLIENT and _shell(ctx, "[ -e BUILD ]").return_code == 0:
        fail("Bazel needs --remote_executor to examine the image's compiler. Build without --config=%{config}, " +
             "or add --repo_env=%s=client to use this machine's compiler" % PLACE)
    labels = {}
    image = _image_context(ctx, _find_compiler(ctx), labels)

    # Bazel prints the next line with any error that the checks above cannot foresee.
    detect(image, "%{cpu}", {})  # If a new rules_cc fails here, update buildbuildbuild and run `setup bazel --image` again.
    _resolve_loads(ctx, labels)

_toolchain = repository_rule(
    _toolchain_impl,
    attrs = {"compiler": attr.string()},
    # This keeps the repository out of `bazel vendor`.
    configure = True,
    environ = _VARIABLES + [PLACE, _IGNORE_CLIENT_TOOLS],
    # The commands of a remotable rule need the executor whenever one is set, even with --remote_local_fallback.
    remotable = not IS_ON_CLIENT,
)

def repository(name = "%{repository}"):
    _toolchain(name = name, **({"compiler": _ATTRIBUTES["compiler"]} if IS_ON_CLIENT else _ATTRIBUTES))

def _extension_impl(module_ctx):
    repository()
    return reproducible(module_ctx)

toolchain = module_extension(_extension_impl)
