cc_library(name = "sign", srcs = ["sign.cc", "plain.c"], hdrs = ["sign.h"], visibility = ["//bad:__pkg__"])

cc_test(name = "test", srcs = ["test.cc"], deps = [":sign"])

cc_binary(name = "libshared.so", linkshared = True, deps = [":sign"])

cc_static_library(name = "archive", deps = [":sign"])

filegroup(name = "merger", srcs = ["merge.sh"], visibility = ["//visibility:public"])
