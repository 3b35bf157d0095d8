cc_library(name = "race", srcs = ["race.cc"])

cc_library(name = "header", hdrs = ["broken.h"])

cc_library(name = "again", srcs = ["again.c"], deps = ["//good:sign"])

cc_static_library(name = "twice", deps = [":again"])

cc_library(name = "layers", srcs = ["indirect.cc"], deps = [":again"])
