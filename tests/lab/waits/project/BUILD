load(":rules.bzl", "shell", "shell_test")

shell(name = "constant", cmd = "echo >$out")

[shell(name = "chain_%d" % n, srcs = ["chain_%d" % (n - 1) if n else "chain.txt"], cmd = "cat $1 >$out; echo >>$out") for n in range(20)]

[shell(name = "wide_%d" % n, srcs = ["wide.txt"], cmd = "cat $1 >$out; echo %d >>$out" % n) for n in range(100)]

shell(name = "wide", srcs = ["wide_%d" % n for n in range(100)], cmd = "cat $@ >$out")

shell(name = "payload.o", srcs = ["payload.bin"], cmd = "ld -r -z noexecstack -b binary -o $out $1")

[shell(name = name + ".o", srcs = [name + ".c"], cmd = "gcc -c -o $out $1") for name in ["main", "edited"]]

[rule(name = name, srcs = ["main.o", "edited.o", "payload.o"], cmd = "gcc -o $out $@") for name, rule in [("program", shell), ("test", shell_test)]]
