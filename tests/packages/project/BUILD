# Writes what an action sees. The inputs are many, so that the node stages them as an overlay.
genrule(
    name = "view",
    srcs = [
        "input.txt",
        ":many",
    ],
    outs = ["view.txt"],
    cmd = """{
        cat $(location input.txt)
        echo "user $$(id -un) on $$(uname -n) in $$PWD"
        echo "interfaces $$(tail -n +3 /proc/net/dev | cut -d: -f1 | xargs)"
        echo "inputs $$(stat -f -c %T .)"
        if [ -e /var/lib/buildbuildbuild ]; then echo "store visible"; else echo "store hidden"; fi
        if grep -qs BBB_ /etc/default/buildbuildbuild*; then echo "settings visible"; else echo "settings hidden"; fi
        touch tool && chmod g+s tool && setarch -R true && echo "setgid bits and setarch work"
    } >$@""",
)

genrule(
    name = "many",
    outs = ["many/%d" % number for number in range(100)],
    cmd = "for file in $(OUTS); do echo $$file >$$file; done",
)

# Runs until the test creates /opt/finish on the node's system. Fails the build if it gets SIGTERM.
genrule(
    name = "waits",
    outs = ["waits.txt"],
    cmd = "trap 'exit 1' TERM; until [ -e /opt/finish ]; do sleep 0.1; done; echo finished >$@",
)
