# shellcheck shell=bash
# The release tier's record of passed steps, by which it resumes. Sourced after lib.sh.
# A step is a part of scripts/test, 'upgrade:COMMIT' or 'suite:NAME'. Its pass counts while its fingerprint stays the same.
# Only the tier sets TIER_SUBJECT. Without it, every step is due and nothing is recorded.

passes=${CARGO_TARGET_DIR:-$root/target}/passes

# tier_subject BINARY: prints a hash of what all steps depend on. The variables count because they can shorten a step.
tier_subject() { { sha256sum <"$1" && rustc --version && env | grep -E '^(BBB_|FUZZ_|NEXTEST_|PYTEST_ADDOPTS=|CI=)' | sort; } | sha256sum; }

checkout_files() { git ls-files -z --cached --others --exclude-standard -- "$@"; }
mentions() { git grep --untracked -ohE "$1" -- "${@:2}"; }

# suite_folders NAME: prints the suite's folder, the network's, and the folders from which they take files.
suite_folders() {
  local folders=("tests/e2e/$1" tests/e2e/net) next name
  for ((next = 0; next < ${#folders[@]}; next++)); do
    for name in $(mentions '(e2e|\.\.)/[a-z_]+/' "${folders[next]}" | cut -d / -f 2); do
      [[ " ${folders[*]} " == *" tests/e2e/$name "* ]] || folders+=("tests/e2e/$name")
    done
  done
  printf '%s\n' "${folders[@]}"
}
# suite_files NAME: lists all files but those of other suites. The manual and the node's sources count if the suite names one.
suite_files() {
  local own
  mapfile -t own < <(suite_folders "$1")
  [ -z "$(mentions '\.md\b|docs/' "${own[@]}")" ] || checkout_files '*.md' docs
  [ -z "$(mentions crates/ "${own[@]}")" ] || checkout_files crates
  checkout_files "${own[@]}" crates/tools
  checkout_files ':!tests/e2e/*/*' ':!*.md' ':!docs' ':!crates' ':!fuzz'
}
step_files() {
  case $1 in
    suite:*) suite_files "${1#*:}" ;;
    upgrade:*) suite_files restarts ;;
    # These read the manual.
    seeds | packages) checkout_files ':!tests/e2e/*/*' ;;
    *) checkout_files ':!tests/e2e/*/*' ':!*.md' ':!docs' ;;
  esac
}
# A deleted file counts by its error message.
fingerprint() (cd "$root" && { echo "$TIER_SUBJECT" && step_files "$1" | sort -zu | xargs -0 sha256sum 2>&1 || true; } | sha256sum)

# due STEP...: prints those that have not passed as they are now.
due() {
  local step
  for step in "$@"; do
    if [ -n "${TIER_SUBJECT:-}" ]; then
      mkdir -p "$passes"
      fingerprint "$step" >"$passes/$step.due"
      ! cmp -s "$passes/$step.due" "$passes/$step" || continue
    fi
    echo "$step"
  done
}
# record_pass STEP: records nothing if the step's files have changed since 'due' printed it.
record_pass() {
  if [ -n "${TIER_SUBJECT:-}" ] && cmp -s "$passes/$1.due" <(fingerprint "$1"); then mv "$passes/$1.due" "$passes/$1"; fi
}
