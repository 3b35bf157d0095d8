load(":rules.bzl", "java_class")

genrule(
    name = "compiler",
    srcs = ["Compiler.java"],
    outs = ["Compiler.class"],
    cmd = "javac -Xlint:all -Werror -d $(@D) $<",
)

[java_class(
    name = "Class%d" % number,
    body = "java.util.List<String> words() { return java.util.stream.Stream.of(%d).map(it -> it + \"!\").toList(); }" % number,
) for number in range(30)]

filegroup(
    name = "thirty",
    srcs = ["Class%d" % number for number in range(30)],
)

java_class(
    name = "Wrong",
    body = "int number = \"text\";",
)
