# shellcheck shell=bash
# shellcheck disable=SC2154,SC2034 # names are shared between these files
# The external workers of the part 'upgrade'. They reach the cluster through its load balancer.

workers=()

has_external_workers() { [[ $("$BBB_OLD_BINARY" --version) != "buildbuildbuild 0.1."* ]]; }

# write_policy FILE
write_policy() {
  cat >"$1" <<END
[tokens]
worker = "$(printf bbb_worker | sha256sum | cut -c -64)"
[[rule]]
token = "worker"
rights = "work"
[[rule]]
anyone = true
rights = ["execute", "upload", "pages", "metrics"]
END
}

# start_worker NAME BINARY: registers the worker like a node, so that stop_nodes ends it.
start_worker() {
  local home=$work/faulty/$part/$1
  mkdir -p "$home"
  BBB_TOKEN=bbb_worker "$2" worker --server="grpc://127.0.0.1:${node_port[front]}" --node_name="$1" --worker_slots=2 \
    --cache_dir="$home/cache" >"$home/node.log" 2>&1 </dev/null &
  node_pid[$1]=$!
  disown
  workers+=("$1")
  check "the $1 external worker attaches" wait_until 60 is_attached "$1"
}
is_attached() { [[ $(page n1 /cluster) == *"\"$1@worker\""* ]]; }

# passes_an_action NAME: Bazel's actions may go to any worker, so this sends one that only that worker can run.
passes_an_action() {
  wait_until 60 is_attached "$1" &&
    "$new" bench "grpc://127.0.0.1:${node_port[n1]}" --only=build-like --platform="worker-name=$1@worker" --count=1 --runs=1 \
      --concurrency=1 --json="$work/action.json" >"$said" 2>&1 &&
    says "$work/action.json" '"calls": 1,' && says "$work/action.json" '"failures": []'
}
