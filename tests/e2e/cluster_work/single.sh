# shellcheck shell=bash
# shellcheck disable=SC2154 # names are shared between these files
# Parts of the suite: single scenarios.

# A new node takes queued actions.
joins() {
  local load
  stopwatch load --server="$front" --seed=4 --length_ms=3000 --concurrency=30 --count=30 >"$work/joins.notes" &
  load=$!
  check "joins: all slots are busy" wait_until 20 runs_at_least 3.00000004 $((3 * node_slots))
  node n4
  wait $load
  check "joins: nothing failed" says "$work/joins.notes" 'actions=30 failures=0'
  check "joins: the new node worked" at_least "$(grep -c ' worker=n4 ' "$work/joins.notes")" 1
  node_signal n4 TERM
  check "joins: it leaves" wait_for_exit n4 20
}
runs_at_least() { [ "$(runs_of "$1")" -ge "$2" ]; }

# Two Bazels submit the same actions through two nodes at once.
equals() {
  local base other code=0
  cp -r "$here/project" "$work/project"
  (cd "$work/project" && build_slow work-one n1 && bz work-one clean) >/dev/null 2>&1 &
  other=$!
  (cd "$work/project" && build_slow work-two n2 "--action_env=A=a" && bz work-two clean) >/dev/null 2>&1
  wait $other
  : >"$work/runs"
  (cd "$work/project" && bazel_log=$work/one.log build_slow work-one n1 --action_env=SEED=equals) &
  other=$!
  (cd "$work/project" && bazel_log=$work/two.log build_slow work-two n2 --action_env=SEED=equals)
  code=$?
  wait $other
  check "equals: both build" equal "$code$?" 00
  for base in one two; do echo "    $(bazel_log=$work/$base.log bazel_line)"; done
  check "equals: each of six actions ran once" equal "$(runs_of 2.77)" 6
}
build_slow() {
  local base=$1 name=$2
  shift 2
  bz "$base" build --remote_executor="$(url "$name")" --spawn_strategy=remote --jobs=6 "$@" //...
}

# The node that accepted an operation dies; clients find it through another one.
orphans() {
  local name seconds
  read -r name seconds <<<"$(begin_elsewhere 500 6)"
  check "orphans: an action runs" at_least "$(runs_of "$seconds")" 1
  node_signal n2 KILL
  check "orphans: another node knows it" wait_until 30 stopwatch stage --server="$(url n3)" --name="$name"
  stopwatch wait --server="$(url n3)" --name="$name" >"$work/waited"
  check "orphans: the other node reports its completion" equal $? 0
  sed 's/^/    /' "$work/waited"
  check "orphans: it succeeded" silent_on "$work/waited" failure
  check "orphans: it ran once" equal "$(runs_of "$seconds")" 1
  node n2
  check "orphans: n2 is back" together n1 n2 n3
  read -r name seconds <<<"$(begin_elsewhere 600 60)"
  check "orphans: another one runs" at_least "$(runs_of "$seconds")" 1
  node_signal n2 KILL
  check "orphans: it is cancelled through another node" wait_until 30 stopwatch cancel --server="$(url n3)" --name="$name"
  check "orphans: its process is killed" gone "sleep $seconds"
  node n2
}
# begin_elsewhere SEED SECONDS: submits actions through n2 until one runs on another node. Prints its operation name and
# sleep duration.
begin_elsewhere() {
  local other name kept=() number
  for ((number = $1; number < $1 + 12; number++)); do
    name=$(stopwatch start --server="$(url n2)" --seed=$number --length_ms=$(($2 * 1000)) --patience_s=10) || break
    if ! stopwatch stage --server="$(url n2)" --name="$name" | grep ' n2$' >/dev/null; then
      sleep 0.5
      printf '%s %d.000%05d00000\n' "$name" "$2" "$number"
      break
    fi
    kept+=("$name")
  done
  for other in "${kept[@]}"; do stopwatch cancel --server="$(url n2)" --name="$other"; done
}

# A worker with a full disk returns its tasks.
disk_full() {
  local name
  mkdir -p "$work/faulty/n4"
  rm -rf "$work/faulty/n4/cache"
  mkdir "$work/faulty/n4/cache"
  mount -t tmpfs -o size=24m tmpfs "$work/faulty/n4/cache"
  node_signal n3 TERM
  wait_for_exit n3 20
  node n3 --platform=tier=spare
  node n4 --platform=tier=spare
  check "disk full: four nodes are a cluster" together n1 n2 n3 n4
  dd if=/dev/zero of="$work/faulty/n4/cache/filler" bs=1M count=24 2>/dev/null
  stopwatch load --server="$(url n1)" --seed=7 --length_ms=500 --output_bytes=4000000 --concurrency=6 --count=12 \
    --property=tier=spare >"$work/disk.notes"
  sed -n '/actions=/p' "$work/disk.notes" | sed 's/^/    /'
  ran_on "$work/disk.notes" | sed 's/^/    /'
  check "disk full: nothing failed" says "$work/disk.notes" 'actions=12 failures=0'
  check "disk full: the other worker ran the actions" at_least "$(grep -c ' worker=n3 ' "$work/disk.notes")" 6
  for name in n3 n4; do
    node_signal "$name" TERM
    wait_for_exit "$name" 20 || node_signal "$name" KILL
  done
  umount -l "$work/faulty/n4/cache"
}

# An action that no worker matches fails with an explanation.
no_worker() {
  stopwatch load --server="$front" --seed=8 --count=1 --concurrency=1 --property=OSFamily=amiga >"$work/no_worker.notes"
  sed 's/^/    /' "$work/no_worker.notes"
  check "no worker: it fails" says "$work/no_worker.notes" 'failure=FailedPrecondition'
  check "no worker: the error names the closest worker" grep -qE 'failure=.*n[123]' "$work/no_worker.notes"
  check "no worker: the error names the differing property" says "$work/no_worker.notes" OSFamily
}
