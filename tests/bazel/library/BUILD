load(":parts.bzl", "part")

package(default_visibility = ["//visibility:public"])

[part(number) for number in range(80)]

# 96 actions: two compiles and an archive for each part.
filegroup(
    name = "some",
    srcs = ["part_%d" % number for number in range(32)],
)

# 240 actions.
filegroup(
    name = "every",
    srcs = ["part_%d" % number for number in range(80)],
)
