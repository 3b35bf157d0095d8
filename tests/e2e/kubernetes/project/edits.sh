#!/bin/sh -e
# Replaces an input, and then behaves like //:waits.
sed -i s/main/edited/ hello.c
wget -qO /dev/null "$1/?started=$2"
until wget -qO /dev/null "$1/$2" 2>/dev/null; do sleep 0.5; done
grep edited hello.c
