#!/bin/sh
# sh install.sh HOST[=SLOTS]... or sh install.sh --here: the same as `buildbuildbuild deploy` for this folder.
program=PROGRAM
[ -x "$program" ] || program=buildbuildbuild
exec "$program" deploy --dir="$(dirname "$0")" "$@"
