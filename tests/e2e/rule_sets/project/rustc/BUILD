# The suite links bin and lib to a Rust toolchain. Its files are inputs of the actions, like those of a downloaded one.
load("@rules_rust//rust:toolchain.bzl", "rust_stdlib_filegroup", "rust_toolchain")

STANDARD_LIBRARY = glob(["lib/rustlib/*/lib/*"], exclude = ["**/*.a"])

TRIPLE = STANDARD_LIBRARY[0].split("/")[2]

rust_stdlib_filegroup(name = "standard_library", srcs = STANDARD_LIBRARY)

filegroup(name = "libraries", srcs = glob(["lib/libLLVM*", "lib/librustc_driver*", "lib/rustlib/*/bin/gcc-ld/ld.lld", "lib/rustlib/*/bin/rust-lld"]))

rust_toolchain(
    name = "tools",
    binary_ext = "",
    default_edition = "2021",
    dylib_ext = ".so",
    exec_triple = TRIPLE,
    rust_doc = "bin/rustdoc",
    rust_std = ":standard_library",
    rustc = "bin/rustc",
    rustc_lib = ":libraries",
    staticlib_ext = ".a",
    stdlib_linkflags = ["-ldl", "-lpthread"],
    target_triple = TRIPLE,
)

toolchain(name = "toolchain", toolchain = ":tools", toolchain_type = "@rules_rust//rust:toolchain_type")
