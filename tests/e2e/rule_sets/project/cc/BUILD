load("@rules_cc//cc:defs.bzl", "cc_binary", "cc_library", "cc_test")
load("//:outcomes.bzl", "outcomes")

cc_library(name = "url", srcs = ["build_url.c"])

outcomes(cc_binary, cc_test, srcs = ["main.cc"], deps = [":url"])
