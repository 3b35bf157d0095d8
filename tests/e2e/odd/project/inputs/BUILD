# Actions that harm their inputs, and later ones that have the same inputs. Only for remote execution: run locally,
# these would harm this very folder.
load("//:rules.bzl", "folder")

folder(
    name = "made",
    cmd = "mkdir -p $out/sub; echo untouched >$out/sub/file.txt; echo untouched >$out/top.txt",
)

[genrule(
    name = name,
    srcs = [
        "victim.txt",
        ":made",
    ],
    outs = [name + ".txt"],
    # A write may be refused, or affect only this action.
    cmd = """
        for victim in $(location victim.txt) $(location :made)/sub/file.txt $(location :made)/top.txt; do
            chmod u+w $$victim $$(dirname $$victim) 2>/dev/null || true
            ( %s ) 2>/dev/null || true
        done
        echo tried >$@
    """ % harm,
    tags = ["no-local"],
) for name, harm in [
    ("append", "echo evil >>$$victim"),
    ("truncate", ": >$$victim"),
    ("in_place", "printf evil | dd of=$$victim conv=notrunc status=none"),
    ("delete", "rm -f $$victim"),
    ("replace", "echo evil >$$victim.new && mv -f $$victim.new $$victim"),
    ("unreadable", "chmod 000 $$victim"),
    ("executable", "chmod 777 $$victim"),
    ("neighbour", "echo evil >$$(dirname $$victim)/evil.txt"),
    ("touch", "touch -d 2001-01-01 $$victim"),
    ("through_link", "ln $$victim $$victim.hard && echo evil >>$$victim.hard"),
]]

genrule(
    name = "after",
    srcs = [
        "victim.txt",
        ":made",
        "append.txt",
        "truncate.txt",
        "in_place.txt",
        "delete.txt",
        "replace.txt",
        "unreadable.txt",
        "executable.txt",
        "neighbour.txt",
        "touch.txt",
        "through_link.txt",
    ],
    outs = ["after.txt"],
    cmd = """
        {
            cat $(location victim.txt) $(location :made)/sub/file.txt $(location :made)/top.txt
            cd $(location :made) && find . | LC_ALL=C sort
        } >$@
    """,
    tags = ["no-local"],
)
