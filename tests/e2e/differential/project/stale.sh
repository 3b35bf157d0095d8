#!/bin/sh
exec /usr/bin/python3 -c 'import filecmp; assert filecmp.cmp("capitals.out", "rules.bzl")'
