# shellcheck shell=bash
# Simulated hosts: network namespaces that tests/lab/switch.py connects. All processes, networks and mounts end with the suite's
# namespaces. Sourced after lib.sh.

# net_enter: runs the suite again in new namespaces.
net_enter() {
  [ "${BBB_INSIDE:-}" = "$suite" ] && return
  local as=()
  [ "$(id -u)" = 0 ] || as=(--user --map-root-user)
  exec env BBB_INSIDE="$suite" unshare "${as[@]}" --net --mount --pid --fork --kill-child --mount-proc "$0"
}

net_start() {
  ip link set lo up
  lab_python -m lab.switch run "$work/switch" >"$work/switch.log" 2>&1 </dev/null &
  disown
  wait_until 10 test -S "$work/switch" || die "the switch did not start; see $work/switch.log"
}
# net WORD...: sends a command to the switch.
net() { lab_python -m lab.switch tell "$work/switch" "$@"; }

declare -A host_namespace=()
# net_host NAME ADDRESS: a new host in the network 'lan'.
net_host() { host_namespace[$1]=$(net host "$1" lan "$2/24") || die "cannot make the host $1"; }
# on HOST COMMAND...: runs the command on the host.
on() { nsenter --net="${host_namespace[$1]}" -- "${@:2}"; }
node_signal() { kill -s "$2" "${node_pid[$1]}"; }
