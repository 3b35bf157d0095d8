genrule(
    name = "upper",
    srcs = ["source.txt"],
    outs = ["upper.txt"],
    cmd = "tr a-z A-Z <$SRC >$OUT",
)

genrule(
    name = "links",
    outs = [
        "lib.so",
        "lib.so.1",
    ],
    cmd = "echo library >lib.so.1; ln -s lib.so.1 lib.so",
)

genrule(
    name = "folder",
    outs = ["folder"],
    cmd = "mkdir -p folder/empty; echo inside >folder/file; ln -s file folder/link",
)

remote_file(
    name = "download",
    out = "download.txt",
    url = CONFIG.ORIGIN + "/files/download.txt",
)

genrule(
    name = "joined",
    srcs = [
        ":download",
        ":folder",
        ":links",
        ":upper",
    ],
    outs = ["joined.txt"],
    cmd = "cd p; cat upper.txt lib.so folder/link download.txt >$OUT",
)

gentest(
    name = "test",
    data = [":joined"],
    no_test_output = True,
    test_cmd = "grep SOURCE p/joined.txt",
)

genrule(
    name = "fails",
    outs = ["never.txt"],
    cmd = "echo complaint of a failing action >&2; exit 3",
)

remote_file(
    name = "absent",
    url = CONFIG.ORIGIN + "/status/404/absent.txt",
)
