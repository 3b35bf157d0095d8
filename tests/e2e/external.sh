# shellcheck shell=bash
# Writes a policy for external workers, and starts them. Sourced after net.sh.

hash_of() { printf %s "$1" | sha256sum | cut -d' ' -f1; }
cat >"$work/policy.toml" <<END
[tokens]
ci = "$(hash_of bbb_ci)"
"worker/office" = "$(hash_of bbb_worker)"
[[rule]]
token = "ci"
rights = ["execute", "upload"]
[[rule]]
token = "worker/*"
rights = ["work"]
[[rule]]
anyone = true
rights = ["pages", "metrics"]
END

# in_background NAME COMMAND...: the process is registered like a node, so that stop_nodes ends it.
in_background() {
  mkdir -p "$work/nodes/$1"
  "${@:2}" >>"$(log_of "$1")" 2>&1 </dev/null &
  # shellcheck disable=SC2034 # read by stop_nodes
  node_pid[$1]=$!
  disown
}
log_of() { echo "$work/nodes/$1/node.log"; }
# be_worker NAME FLAG...: the process becomes a worker, on the host of that name if there is one.
be_worker() {
  local entering=()
  [ -z "${host_namespace[$1]:-}" ] || entering=(nsenter --net="${host_namespace[$1]}" --)
  BBB_TOKEN=${token:-bbb_worker} exec "${entering[@]}" "$binary" worker --node_name="$1" --cache_dir="$work/nodes/$1/cache" \
    --worker_slots=1 --persistent_workers=1 --sandbox_folder="$GATES" "${@:2}"
}
has_attached() { wait_until 60 grep -qa 'Attached to the cluster' "$(log_of "$1")"; }
is_healthy() { curl --silent --fail --max-time 10 --cacert "$work/certificate.pem" "https://${1#*//}/healthz" >/dev/null; }
