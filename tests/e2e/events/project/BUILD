load(":rules.bzl", "c_object", "script_test", "step")

c_object(
    name = "add",
    src = "add.c",
)

c_object(
    name = "broken",
    src = "broken.c",
)

step(
    name = "app",
    command = "echo linked",
    deps = [":add"],
)

# Runs until the file named by --action_env=GATE exists.
step(
    name = "gated",
    command = 'until [ -e "$GATE" ]; do sleep 0.1; done',
    tags = ["manual"],
)

step(
    name = "leaks",
    command = 'echo "logging in with $API_TOKEN" >&2; false',
    tags = ["manual"],
)

step(
    name = "unresolved",
    tags = ["manual"],
    deps = ["//absent:library"],
)

script_test(
    name = "passing_test",
    script = "echo all is well",
)

script_test(
    name = "failing_test",
    script = """
cat > "$XML_OUTPUT_FILE" <<END
<testsuite name="Arithmetic">
  <testcase name="adds" time="0.012"/>
  <testcase name="divides" time="0.003"><failure message="expected 2, got 3">divide.c:14</failure></testcase>
  <testcase name="rounds"><skipped/></testcase>
</testsuite>
END
echo "divide.c:14: expected 2, got 3"
exit 1
""",
)

# Fails every other attempt. It runs on the client, where it can leave a mark.
script_test(
    name = "flaky_test",
    flaky = True,
    local = True,
    script = """
mark="$TEST_SRCDIR/../flaky.mark"
rm "$mark" 2> /dev/null && exit
touch "$mark"
echo "connection refused"
exit 1
""",
)

script_test(
    name = "sharded_test",
    script = 'touch "$TEST_SHARD_STATUS_FILE"; echo "shard $TEST_SHARD_INDEX"',
    shard_count = 3,
)
