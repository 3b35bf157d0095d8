# subjects/bazel.py adds the sources and the compilers.
load("@rules_cc//cc:defs.bzl", "cc_binary")
load("@rules_shell//shell:defs.bzl", "sh_test")
load(":rules.bzl", "work")

cc_binary(
    name = "app",
    srcs = glob(["cc/*"]),
)

genrule(
    name = "compiler",
    srcs = ["Compiler.java"],
    outs = ["javac/Compiler.class"],
    cmd = "javac -J-XX:TieredStopAtLevel=1 -d $(@D) $<",
)

work(
    name = "classes",
    srcs = glob(["java/*"]),
    command = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-cp", "{bin}/javac", "Compiler"],
    makes_folder = True,
    mnemonic = "Javac",
    request = ["-d", "{out}"] + glob(["java/*"]),
    tools = [":compiler"],
)

# This worker learns of changes by watching its files.
work(
    name = "script",
    srcs = glob(["ts/*"]),
    command = ["node", "node_modules/@bazel/typescript/internal/worker/worker_adapter.js", "--typescript_require_path", "typescript"],
    mnemonic = "TsProject",
    request = ["--project", "ts/tsconfig.json", "--outFile", "{out}"],
    tools = glob([
        "node_modules/@bazel/**",
        "node_modules/google-protobuf/**",
        "node_modules/typescript/package.json",
        "node_modules/typescript/lib/typescript.js",
        "node_modules/typescript/lib/lib.es5.d.ts",
    ]),
)

genrule(
    name = "join",
    srcs = glob(["text/*"]),
    outs = ["joined"],
    cmd = "cat $(SRCS) >$@",
    # Nothing reads it, so a worker that lacks it fetches lazily.
    tools = ["ballast"],
)

# Most edits change nothing that this reads.
genrule(
    name = "head",
    srcs = glob(["text/*"]) + ["ballast"],
    outs = ["head.out"],
    cmd = "set -- text/*; cat $$1 >$@",
)

work(
    name = "copy",
    srcs = ["joined"],
    command = ["python3", "enters_bin.py", "{bin}"],
    mnemonic = "EntersBin",
    protocol = "json",
    request = ["joined", "copy.out"],
    tools = ["enters_bin.py"],
)

genrule(
    name = "capitals",
    srcs = ["rules.bzl"],
    outs = ["capitals.out"],
    cmd = "tr a-z A-Z <$< >$@",
)

# Fails, because its golden file has the right length only.
sh_test(
    name = "stale",
    srcs = ["stale.sh"],
    data = ["capitals.out", "rules.bzl"],
)

[sh_test(
    name = "flaky%d" % number,
    srcs = ["flaky.sh"],
    args = ["flaky%d" % number],
    data = ["gates", "rules.bzl"],
) for number in range(12)]
