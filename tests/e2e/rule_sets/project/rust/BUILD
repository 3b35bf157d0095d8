load("@rules_rust//cargo:defs.bzl", "cargo_build_script")
load("@rules_rust//rust:defs.bzl", "rust_binary", "rust_library", "rust_test")
load("//:outcomes.bzl", "outcomes")

cargo_build_script(name = "script", srcs = ["build.rs"])

rust_library(name = "url", srcs = ["lib.rs"], deps = [":script"])

outcomes(rust_binary, rust_test, srcs = ["main.rs"], deps = [":url"])
