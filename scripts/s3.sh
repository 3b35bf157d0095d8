# shellcheck shell=bash
# S3 servers on loopback, and the proxy that injects faults. Sourced after lib.sh.

# The test bucket and its credentials. The user's AWS settings are ignored.
bucket=bbb
export AWS_ACCESS_KEY_ID=GK0123456789abcdef01234567
export AWS_SECRET_ACCESS_KEY=0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
export AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null AWS_EC2_METADATA_DISABLED=true
unset AWS_PROFILE AWS_SESSION_TOKEN AWS_REGION AWS_DEFAULT_REGION AWS_ENDPOINT_URL AWS_ENDPOINT_URL_S3

# Process ids of the servers and proxies.
declare -A s3_pid=()

# s3_start KIND FOLDER: starts scripts/s3-server with an empty bucket, its data and log in FOLDER, and waits until it
# answers. S3_PORT asks for a port, S3_HOST for an address of this host that nodes elsewhere can reach. Sets s3_kind, s3_port and
# s3_flags, the flags of a node that uses it.
s3_start() {
  s3_kind=$1
  local folder=$2 deadline=$((SECONDS + 60))
  s3_port=${S3_PORT:-$(free_port)}
  mkdir -p "$folder"
  rm -f "$folder/ready"
  "$root/scripts/s3-server" "$s3_kind" "$folder" "$s3_port" ${S3_HOST:+0.0.0.0} >>"$folder/s3.log" 2>&1 </dev/null &
  s3_pid[s3]=$!
  disown
  until [ -e "$folder/ready" ]; do
    kill -0 "${s3_pid[s3]}" 2>/dev/null || die "$s3_kind exited at startup; its log is $folder/s3.log"
    [ $SECONDS -lt $deadline ] || die "$s3_kind does not answer on port $s3_port; its log is $folder/s3.log"
    sleep 0.1
  done
  s3_flags_for "$s3_port"
}
# s3_flags_for PORT: the same server through that port.
s3_flags_for() {
  # shellcheck disable=SC2034 # read by those who start nodes
  s3_flags=(--bucket="$bucket" --endpoint="http://${S3_HOST:-127.0.0.1}:$1" --region="$(s3_region)")
}
s3_region() { if [ "$s3_kind" = garage ]; then echo garage; else echo us-east-1; fi; }

# s3 METHOD PATH [CURL'S ARGUMENT...]: sends one signed request, bypassing the proxy. Prints the body; fails on an S3
# error.
s3() {
  # The signature covers the escaped path.
  local method=$1 path=${2//!/%21}
  shift 2
  curl --silent --show-error --fail --max-time 30 --request "$method" --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
    --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' --header 'content-type: application/octet-stream' \
    --aws-sigv4 "aws:amz:$(s3_region):s3" "$@" "http://127.0.0.1:$s3_port/$path" 2>/dev/null
}

# s3_keys: prints all keys of the bucket.
s3_keys() {
  local answer token=''
  while true; do
    answer=$(s3 GET "$bucket?${token:+continuation-token=$token&}list-type=2") || die "cannot list the bucket"
    grep -oE '<Key>[^<]*</Key>' <<<"$answer" | sed -E 's%</?Key>%%g' || true
    token=$(grep -oE '<NextContinuationToken>[^<]*' <<<"$answer" | sed 's/.*>//') || return 0
    # The signature covers the escaped token.
    token=${token//=/%3D} token=${token//+/%2B} token=${token//\//%2F} token=${token//[/%5B} token=${token//]/%5D}
  done
}

# Stops the servers and proxies.
s3_stop() {
  local name
  for name in "${!s3_pid[@]}"; do
    kill "${s3_pid[$name]}" 2>/dev/null || true
    unset "s3_pid[$name]"
  done
}

# --- the proxy -------------------------------------------------------------------------------------------------

# The programs of bbb-e2e-tools. BBB_TRIAL names a folder that has them.
trial=${BBB_TRIAL:-$root/target/debug}

# Builds them unless BBB_TRIAL is set.
build_trial() {
  [ -z "${BBB_TRIAL:-}" ] || return 0
  (cd "$root" && cargo build --locked --workspace --bin=s3-proxy --bin=ledger --bin=front --bin=stopwatch --bin=bbb) ||
    die "the build of bbb-e2e-tools failed"
}

# proxy_start FOLDER [SEED]: starts the proxy in front of the server and points s3_flags to it. Logs to
# FOLDER/proxy.log.
proxy_start() {
  local folder=$1 deadline=$((SECONDS + 30))
  mkdir -p "$folder"
  "$trial/s3-proxy" "127.0.0.1:$s3_port" ${2:+--seed="$2"} >"$folder/proxy.log" 2>&1 </dev/null &
  s3_pid[proxy]=$!
  disown
  until grep -qs '^s3-proxy listens' "$folder/proxy.log"; do
    kill -0 "${s3_pid[proxy]}" 2>/dev/null || die "the proxy exited at startup; its log is $folder/proxy.log"
    [ $SECONDS -lt $deadline ] || die "the proxy did not start listening; its log is $folder/proxy.log"
    sleep 0.1
  done
  cat "$folder/proxy.log"
  s3_flags_for "$(sed -nE 's/^s3-proxy listens on 127.0.0.1:([0-9]+),.*/\1/p' "$folder/proxy.log")"
  proxy_control=http://127.0.0.1:$(sed -nE 's/.* told on 127.0.0.1:([0-9]+),.*/\1/p' "$folder/proxy.log")
}

# proxy_faults [QUERY]: sets the active faults, such as 'latency_ms=100&error=5'. No query clears them.
proxy_faults() { curl --silent --show-error --fail -X POST "$proxy_control/faults?${1:-}"; }
