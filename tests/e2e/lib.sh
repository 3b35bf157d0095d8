# shellcheck shell=bash
# Shared by all suites: counted checks, a work folder and the final summary. pytest runs the script
# tests/e2e/NAME/suite as one test, and checks the logs of its nodes afterwards. A suite that exits early fails.
set -uo pipefail

. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib.sh"

suite=$(basename "$(cd "$(dirname "$0")" && pwd)")
# shellcheck disable=SC2034 # read by the suites
here=$root/tests/e2e/$suite
work=${BBB_WORK:-$clients/runs/$suite}
# A Python with the packages of tests/pyproject.toml.
python_of_lab=${BBB_PYTHON:-$clients/pytest/bin/python}
passed=0 failed=0 finished=no
# The last command's output, shown when a check fails.
log=$work/log
# What the suite has called in vain.
not_found=$work/not-found

# Clients behave differently under CI. Without the list of skips, a suite still skips nothing.
[ -z "${CI:-}" ] || unset CI BBB_SKIPS
# Chromium, skopeo and others would write to the user's home.
export XDG_CONFIG_HOME=$work/settings XDG_DATA_HOME=$work/user-data
# The work folder is inside this repository, which `cache restore` would take for a job's checkout.
export GIT_CEILING_DIRECTORIES=${work%/*}
# Otherwise a node that stops after a step of a CI job would wait five minutes for the next step.
export BBB_TEST_JOB_WAIT_SPEEDUP=3600000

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

# lab_python ARGUMENT...: runs that Python with tests/lab.
lab_python() { BBB_WORK=$work PYTHONPATH=$root/tests:$root/tests/e2e "$python_of_lab" "$@"; }

# printed SECTION [--language=NAME] [--number=N]: prints the code blocks of a section of the manual, which is named as in tests/lab/manual.py.
printed() { lab_python -m lab.manual take "$@" || echo "printed $*" >>"$not_found"; }

# suite_node [FLAG...]: starts the node that the suite's clients use, and sets 'server'. BBB_S3_SERVER gives it a bucket.
suite_node() {
  if [ -n "${BBB_S3_SERVER:-}" ]; then
    "$root/scripts/setup-clients" "$BBB_S3_SERVER" || exit
    s3_start "$BBB_S3_SERVER" "$work/suite-s3"
    set -- "$@" "${s3_flags[@]}"
  fi
  start_node suite "$work/suite-node" --worker_slots="${BBB_SLOTS:-$(nproc)}" "$@"
  # shellcheck disable=SC2034 # read by the suites
  server=grpc://127.0.0.1:${node_port[suite]}
}
# The suite's node is still there, and leaves no process when it stops.
suite_node_ends() {
  local below
  kill -0 "${node_pid[suite]:-}" || return
  below=$(descendants "${node_pid[suite]}" | paste -sd ,)
  stop_node suite
  [ -z "$below" ] || wait_until 10 not ps -p "$below"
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

# Prints the sums, and exits.
finish() {
  [ ! -e "$not_found" ] || log=$not_found check "the suite calls only commands that exist" false
  [ $((passed + failed)) != 0 ] || check "the suite checks something" false
  [ -z "${node_port[suite]:-}" ] || check "the suite's node has stayed, and leaves no process" suite_node_ends
  finished=yes
  echo "$suite: $passed passed, $failed failed"
  [ $failed = 0 ]
  exit
}
