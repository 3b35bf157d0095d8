#!/bin/sh
# Stands in for Bazel's merger of coverage reports, which is a download.
find "$COVERAGE_DIR" \( -name '*.dat' -o -name '*.gcov' -o -name '*.gcov.json.gz' \) -exec gzip -dcf {} + >"$COVERAGE_OUTPUT_FILE"
