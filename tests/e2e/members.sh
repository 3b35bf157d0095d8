# shellcheck shell=bash
# Starts and stops the members of a cluster on one bucket. Sourced after bucket.sh.

# Each node's ports, which stay the same across restarts.
declare -A member_port=() member_gossip=()
# The running nodes.
alive=()
# Flags of nodes that start from now on.
member_flags=()
# The secret key that all members share.
cluster_key=$(head -c 32 /dev/urandom | base64)

# member NAME [FLAG...]: starts a node on its previous disk and waits until it has joined.
member() {
  local name=$1 join
  shift
  : "${member_port[$name]:=$(free_port)}" "${member_gossip[$name]:=$(free_port)}"
  join=$(printf ',127.0.0.1:%s' "${member_gossip[@]}")
  NODE_PORT=${member_port[$name]} NODE_GOSSIP=${member_gossip[$name]} bucket_node "$name" "$work/nodes/$name" --cluster_name="$suite" \
    --secret_key="$cluster_key" --join="${join#,}" "${member_flags[@]}" "$@"
  alive+=("$name")
}
# members NAME...: the same for several, at once.
members() {
  local name
  for name in "$@"; do NODE_LATER=yes member "$name"; done
  for name in "$@"; do await_node "$name"; done
}
# leaves NAME [SIGNAL]: ends a node; with KILL its disk is lost too.
leaves() {
  local name kept=()
  stop_node "$1" "${2:-TERM}"
  [ "${2:-TERM}" = TERM ] || rm -rf "$work/nodes/$1/cache"
  for name in "${alive[@]}"; do [ "$name" = "$1" ] || kept+=("$name"); done
  alive=("${kept[@]}")
}
# agreed [SECONDS]: waits until the running nodes see exactly each other.
agreed() {
  local name ports=()
  for name in "${alive[@]}"; do ports+=("$name=${member_port[$name]}"); done
  lab_python -m members "${1:-20}" "${ports[@]}"
}
# three PREFIX: starts three nodes with empty disks under this bucket prefix.
three() {
  local name
  for name in "${alive[@]}"; do leaves "$name" KILL; done
  use_prefix "$1"
  rm -rf "$work"/nodes/*/cache
  members one two three
  check "$1: three nodes are a cluster" agreed
}
