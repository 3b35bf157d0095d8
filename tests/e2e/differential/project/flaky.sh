#!/bin/sh
# Fails or hangs if its named pipe has a byte that says so. Without a report, Bazel would run another action to make one.
# A command that replaces an input must not run twice.
sed -i '' rules.bzl
echo '<testsuites/>' >"$XML_OUTPUT_FILE"
case $(dd if="$(cat gates)/$1" iflag=nonblock bs=1 count=1 2>/dev/null) in
  f) exit 1 ;;
  h) exec sleep 1000 ;;
esac
