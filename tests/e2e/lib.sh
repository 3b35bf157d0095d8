# shellcheck shell=bash
# Shared by all suites: counted checks, a work folder and the final summary. A suite is a script tests/e2e/NAME/suite,
# run as 'suite grpc://HOST:PORT'; tests/e2e/run starts its node. A suite that exits early fails.
set -uo pipefail

. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib.sh"

suite=$(basename "$(cd "$(dirname "$0")" && pwd)")
# shellcheck disable=SC2034 # read by the suites
here=$root/tests/e2e/$suite
# shellcheck disable=SC2034 # read by the suites
server=${1:?server address, as in grpc://127.0.0.1:1234, or none for a suite that starts its own}
work=$clients/runs/$suite
passed=0 failed=0 finished=no
# The last command's output, shown when a check fails.
log=$work/log
# What the suite has called in vain. A part may have another $work.
not_found=$work/not-found

# Clients behave differently under CI. Without the list of skips, a suite still skips nothing.
[ -z "${CI:-}" ] || unset CI BBB_SKIPS
# Chromium, skopeo and others would write to the user's home.
export XDG_CONFIG_HOME=$work/settings XDG_DATA_HOME=$work/user-data

# shellcheck disable=SC2034 # read by scripts/bazel.sh
bazel_log=$log bazel_short_lived=yes
# shellcheck source=scripts/bazel.sh
. "$root/scripts/bazel.sh"
. "$root/scripts/s3.sh"
. "$root/tests/e2e/predicates.sh"

remove_trees "$work"
mkdir -p "$work"
: >"$log"

# by_length SHORT LONG: prints LONG under BBB_LONG=yes, which the release tier sets.
by_length() { if [ "${BBB_LONG:-no}" = yes ]; then echo "$2"; else echo "$1"; fi; }

# make_gates: sets GATES to a new folder in which actions wait for files. It is not in $work, because the checkout may
# be below /tmp, which actions cannot see.
GATES=
make_gates() {
  GATES=$(mktemp -d /var/tmp/bbb-gates.XXXXXX) && chmod 755 "$GATES"
  export GATES
}

ended() {
  stop_nodes
  s3_stop
  bazel_shutdown
  [ -z "$GATES" ] || rm -rf "$GATES"
  if [ $finished = no ]; then
    echo "NOT OK: the suite exited early"
    failed=$((failed + 1))
    echo "$suite: $passed passed, $failed failed"
    exit 1
  fi
}
trap ended EXIT

# check WHAT COMMAND...: counts whether the command succeeds.
check() {
  local what=$1
  shift
  if "$@"; then
    passed=$((passed + 1))
    echo "ok: $what"
  else
    failed=$((failed + 1))
    echo "NOT OK: $what"
    # The arguments are the values that were compared.
    [ $# = 1 ] || printf '    failed: %.300s\n' "${*@Q}"
    grep -av '^stdout line' "$log" | tail -n 12 | cut -c1-300 | sed 's/^/    | /'
  fi
}

# check_verdicts FILE: counts its lines, which are 'pass WHAT' or 'fail WHAT'.
check_verdicts() {
  local verdict what
  while read -r verdict what; do
    if [ "$verdict" = pass ]; then check "$what" true; else check "$what" false; fi
  done <"$1"
}

# lab_python ARGUMENT...: a Python with pytest and tests/lab.
lab_python() {
  BBB_BINARY=$(realpath "$binary") BBB_CLIENTS=$clients BBB_WORK=$work PYTHONPATH=$root/tests "$clients/pytest/bin/python" "$@"
}

# printed SECTION [--language=NAME] [--number=N]: prints the code blocks of a section of the manual, which is named as in tests/lab/manual.py.
printed() { lab_python -m lab.manual take "$@" || echo "printed $*" >>"$not_found"; }

# check_pytest [ARGUMENT...]: runs the suite's test_*.py, and counts each test. BBB_PARTS selects tests by words of their names.
# shellcheck disable=SC2120 # the arguments are optional
check_pytest() {
  local parts=${BBB_PARTS:-} part
  lab_python -m pytest -p no:cacheprovider --verbose --tb=short --basetemp="$work/tmp" -k "${parts// / or }" "$@" "$here" | tee "$work/pytest.log"
  check "pytest passes" equal $? 0
  for part in $parts; do check "'$part' selects a test" grep -qiF -- "$part" <(grep -F .py:: "$work/pytest.log"); done
  passed=$((passed + $(grep -c '::.* PASSED' "$work/pytest.log")))
}

# gone PATTERN: waits up to 10 s until no process's command line matches.
gone() {
  local deadline=$((SECONDS + 10))
  while pgrep -f -- "$1" >/dev/null; do
    [ $SECONDS -lt $deadline ] || { pgrep -af -- "$1" | head -n 5 && false; } || return 1
    sleep 0.2
  done
}

# A misspelled part or predicate would check nothing. Bash runs this in a subshell, so a file tells 'finish'.
command_not_found_handle() {
  echo "$1: command not found" >&2
  echo "$1" >>"$not_found"
  return 127
}

# Prints the summary line that tests/e2e/run parses, and exits.
finish() {
  [ ! -e "$not_found" ] || log=$not_found check "the suite calls only commands that exist" false
  [ $((passed + failed)) != 0 ] || check "the suite checks something" false
  if [ -z "${BBB_PARTS:-}" ] && grep -rqF --include='*.md' "<!-- run by: $suite -->" "$root"/{README.md,docs,examples}; then
    check "the suite has run its blocks of the manual" prints_nothing lab_python -m lab.manual left "$suite"
  fi
  finished=yes
  echo "$suite: $passed passed, $failed failed"
  [ $failed = 0 ]
  exit
}
