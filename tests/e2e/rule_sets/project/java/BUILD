load("@rules_java//java:defs.bzl", "java_binary", "java_library", "java_test")
load("@rules_java//toolchains:default_java_toolchain.bzl", "default_java_toolchain")
load("//:outcomes.bzl", "outcomes")

java_library(name = "url", srcs = ["BuildUrl.java"])

outcomes(java_binary, java_test, srcs = ["Main.java"], main_class = "Main", use_testrunner = False, deps = [":url"])

filegroup(name = "deployed", srcs = [":program_deploy.jar"])

# The default one would download a JDK, and needs Debian's own Bazel to choose its tools.
default_java_toolchain(
    name = "toolchain",
    header_compiler = None,
    header_compiler_direct = None,
    ijar = ["@remote_java_tools//:ijar"],
    java_runtime = "@rules_java//toolchains:current_java_runtime",
    singlejar = ["@remote_java_tools//:singlejar"],
    source_version = "11",
    target_version = "11",
)
