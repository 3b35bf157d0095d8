# Outputs of every shape. All of them can be built anywhere with the same bytes.
load("//:rules.bzl", "bare", "folder")

package(default_visibility = ["//visibility:public"])

genrule(
    name = "hundred_megabytes",
    outs = ["hundred_megabytes.bin"],
    cmd = "{ seq 1 99999999 || true; } | head -c 104857600 >$@",
)

genrule(
    name = "digest_of_hundred_megabytes",
    srcs = ["hundred_megabytes.bin"],
    outs = ["hundred_megabytes.sum"],
    cmd = "sha256sum <$< >$@",
)

genrule(
    name = "thousand",
    outs = ["thousand/%d.txt" % i for i in range(1000)],
    cmd = "for f in $(OUTS); do echo $$f >$$f; done",
)

genrule(
    name = "empty_file",
    outs = ["empty_file.txt"],
    cmd = ": >$@",
)

genrule(
    name = "deep",
    outs = ["/".join(["down%d" % i for i in range(40)]) + "/deep.txt"],
    cmd = "echo bottom >$@",
)

genrule(
    name = "spaces",
    srcs = ["source with spaces.txt"],
    outs = ["output with spaces.txt"],
    cmd = "cp \"$<\" \"$@\"",
)

# A declared output that is a link to another.
genrule(
    name = "link_to_sibling",
    outs = [
        "sibling.txt",
        "link_to_sibling.txt",
    ],
    cmd = "echo sibling >$(location sibling.txt) && ln -s sibling.txt $(location link_to_sibling.txt)",
)

genrule(
    name = "tool",
    outs = ["tool.sh"],
    cmd = "printf '#!/bin/sh\\necho made by a made tool\\n' >$@ && chmod 755 $@",
    executable = True,
)

genrule(
    name = "by_tool",
    outs = ["by_tool.txt"],
    cmd = "$(location :tool) >$@",
    tools = [":tool"],
)

genrule(
    name = "megabytes_of_stdout",
    outs = ["megabytes_of_stdout.txt"],
    cmd = "seq -f 'stdout line %09.0f of an action that talks a lot' 1 80000; echo done >$@",
)

genrule(
    name = "stdin",
    outs = ["stdin.txt"],
    cmd = "timeout 20 cat >$@",
)

folder(
    name = "three_thousand_files",
    cmd = "for i in $(seq 1 3000); do mkdir -p $out/$((i % 30)); echo $i >$out/$((i % 30))/$i; done",
)

folder(
    name = "empty_folder",
    cmd = ":",
)

folder(
    name = "nested",
    cmd = """
        mkdir -p $out/one/two/three $out/no/files/here
        echo top >$out/top.txt
        echo deep >$out/one/two/three/deep.txt
        : >$out/one/empty.txt
        printf '#!/bin/sh\\necho a tool in a folder\\n' >$out/one/run.sh
        chmod 755 $out/one/run.sh
    """,
)

# Relative links within the folder: to a file, to a folder, upwards.
folder(
    name = "linked",
    cmd = """
        mkdir -p $out/real
        echo real >$out/real/file.txt
        ln -s real/file.txt $out/link_to_file
        ln -s real $out/link_to_folder
        ln -s ../real/file.txt $out/real/link_upwards
    """,
)

folder(
    name = "named",
    srcs = ["names.sh"],
    cmd = "sh $1 $out",
)

genrule(
    name = "reads_folders",
    srcs = [
        ":linked",
        ":nested",
        ":three_thousand_files",
    ],
    outs = ["reads_folders.txt"],
    cmd = """
        nested=$(location :nested)
        {
            $$nested/one/run.sh
            cat $(location :linked)/link_to_file $$nested/one/two/three/deep.txt
            find -L $(location :three_thousand_files) -type f | wc -l
        } >$@
    """,
)

bare(
    name = "environment",
    cmd = "tr '\\000' '\\n' </proc/$$/environ | LC_ALL=C sort >$1",
    env = {
        "EMPTY": "",
        "EQUALS": "a=b",
        "ODD": "quotes ' \" and $dollars",
    },
)

bare(
    name = "no_inputs",
    cmd = "echo from nothing >$1",
)
