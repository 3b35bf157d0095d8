# shellcheck shell=bash
# Shared by scripts/ and tests/e2e: paths, messages, what the machine has, and starting and stopping nodes. Sourced, never run.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# Real clients and the projects they build; kept between runs.
clients=${BBB_CLIENTS:-$root/target/clients}
# Python clients start many times. They keep their bytecode here, whatever the environment says.
export PYTHONPYCACHEPREFIX=$clients/bytecode
unset PYTHONDONTWRITEBYTECODE
# npm would write to the user's home.
export npm_config_cache=$clients/npm-cache npm_config_update_notifier=false
# Programs such as nft and mkfs are not on an ordinary user's PATH.
[[ :$PATH: == *:/usr/sbin:* ]] || PATH=$PATH:/usr/sbin:/sbin

say() { printf '== %s\n' "$*"; }
warn() { printf 'warning: %s\n' "$*" >&2; }
die() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

# bounded SECONDS LOG COMMAND...: runs a command for at most that long, shows its output and keeps it in LOG.
# The output goes through a file, because a process that the command leaves behind would hold a pipe open for ever.
bounded() (
  local limit=$1 output=$2 pid code=0
  shift 2
  : >"$output"
  timeout --kill-after=45 "$limit" "$@" >>"$output" 2>&1 </dev/null &
  pid=$!
  trap 'kill "$pid" 2>/dev/null' INT TERM
  tail --pid="$pid" --sleep-interval=0.1 -n +1 -f "$output"
  wait "$pid" || code=$?
  case $code in 124 | 137) echo "NOT OK: '$*' did not end within $limit s" | tee -a "$output" ;; esac
  return "$code"
)

# wait_until SECONDS COMMAND...: retries the command until it succeeds or the time is up.
wait_until() {
  local deadline=$((SECONDS + $1))
  shift
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.1
  done
}

# Outside of CI, scripts/test installs nothing on the machine and skips what cannot run. BBB_SKIPS names its list of skips.
may_skip() { [ -n "${BBB_SKIPS:-}" ] && [ -z "${CI:-}" ]; }
# The exit code of a script that has run nothing, because the machine lacks something.
all_skipped=77
# lacks WHAT: ends the script with that code.
lacks() {
  echo "needs $*" >&2
  exit "$all_skipped"
}
# skip WHAT WHY: adds to that list, or exits where nothing may be skipped.
skip() {
  may_skip || die "$1 $2"
  echo "skipped: $1 $2"
  printf '%s\t%s\n' "$2" "$1" >>"$BBB_SKIPS"
}

has_program() { command -v "$1" >/dev/null; }
# need_programs PROGRAM[:PACKAGE]...: ends the script if one is missing. Under CI, apt installs it. Its package has its name by default.
need_programs() {
  local need programs=() packages=()
  for need in "$@"; do
    has_program "${need%:*}" || programs+=("${need%:*}") packages+=("${need##*[:/]}")
  done
  [ ${#programs[@]} != 0 ] || return 0
  if [ -n "${CI:-}" ] && has_program apt-get; then debian_packages "${packages[@]}"; else lacks "${programs[*]}"; fi
}
# Where nothing may be skipped, a suite tries and shows what fails.
need_namespaces() { ! may_skip || unshare --user --map-root-user --mount --pid --fork --mount-proc true || lacks "user namespaces"; }

# remove_trees PATH...: also removes the read-only folders that Bazel and actions leave, which only root could.
remove_trees() {
  find "$@" -type d ! -perm -u=rwx -exec chmod u+rwx {} \; 2>/dev/null || true
  rm -rf "$@"
}

as_root() {
  if [ "$(id -u)" = 0 ]; then
    "$@"
  elif may_skip; then
    lacks root
  elif command -v sudo >/dev/null; then
    sudo "$@"
  else
    die "'$*' must run as root, and there is no sudo: run this script as root once"
  fi
}

# debian_packages NAME...: installs the missing packages. Uses the network only if one is missing.
debian_packages() {
  local package missing=()
  has_program apt-get || lacks "apt-get, for the packages $*"
  for package in "$@"; do
    [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
  done
  [ ${#missing[@]} = 0 ] && return
  ! may_skip || lacks "the packages ${missing[*]}"
  say "installing with apt: ${missing[*]}"
  mkdir -p "$clients"
  # apt-get fails if another instance is running.
  local lock
  exec {lock}>"$clients/apt.lock"
  flock "$lock"
  as_root env DEBIAN_FRONTEND=noninteractive apt-get update -qq >"$clients/apt.log" 2>&1 ||
    warn "'apt-get update' complained; see $clients/apt.log"
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" \
    >>"$clients/apt.log" 2>&1 </dev/null || die "the download or installation of ${missing[*]} failed; see $clients/apt.log"
  exec {lock}>&-
}

# cpu_of ARCH: prints the name that compilers and QEMU have for a Debian architecture.
cpu_of() {
  case $1 in
    amd64) echo x86_64 ;;
    arm64) echo aarch64 ;;
    *) die "unknown architecture '$1'; there are: amd64 arm64" ;;
  esac
}

# arch_of BINARY: prints the architecture in the ELF header.
arch_of() {
  case $(od -An -tx1 -N20 "$1" | tr -d ' \n') in
    7f454c46*3e00) echo amd64 ;;
    7f454c46*b700) echo arm64 ;;
    *) die "$1 is not a Linux binary for amd64 or arm64" ;;
  esac
}

# --- nodes -----------------------------------------------------------------------------------------------------

# The binary under test. BBB_BINARY names another one.
binary=${BBB_BINARY:-$root/target/release/buildbuildbuild}

# build_binary [debug]: builds the release binary or the debug one, unless BBB_BINARY names a binary.
# shellcheck disable=SC2120 # the argument is optional
build_binary() {
  local profile=${1:-release}
  if [ -z "${BBB_BINARY:-}" ]; then
    has_program cargo || die "needs Rust: there is no cargo on the PATH"
    (cd "$root" && cargo build --profile="${profile/debug/dev}" --locked --bin=buildbuildbuild) || die "the $profile build failed"
    binary=${CARGO_TARGET_DIR:-$root/target}/$profile/buildbuildbuild
  fi
  [ -x "$binary" ] || die "$binary is not there or cannot be run"
}

# unpack_old_release COMMIT: sets 'old' to a folder that has the commit's files in 'source'.
unpack_old_release() {
  local commit
  commit=$(git -C "$root" rev-parse --verify "$1^{commit}") || die "there is no commit '$1'"
  old=$root/target/releases/$commit
  mkdir -p "$old/source"
  git -C "$root" archive "$commit" | tar -x -C "$old/source"
}
# build_old_binary COMMIT PROFILE: builds that commit and exports BBB_OLD_BINARY, unless that names a binary already.
build_old_binary() {
  [ -z "${BBB_OLD_BINARY:-}" ] || return 0
  local old
  unpack_old_release "$1"
  export BBB_OLD_BINARY=$old/$2/bin/buildbuildbuild
  [ ! -x "$BBB_OLD_BINARY" ] || return 0
  # The debug builds of some releases optimize all dependencies, which takes longer than their trial.
  RUSTC_WORKSPACE_WRAPPER='' cargo install --locked --path "$old/source/crates/buildbuildbuild" --profile="$2" --root "$old/$2" --target-dir "$old/build" \
    --config='profile.dev.package."*".opt-level=0' --config=profile.dev.debug=false &&
    rm -r "$old/build"
}

# descendants PID: prints the ids of the processes below it.
descendants() {
  local child
  for child in $(pgrep -P "$1"); do
    echo "$child"
    descendants "$child"
  done
}

accepts() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# free_port: prints a port below the ephemeral range that is unused for TCP and UDP. All scripts of a checkout count
# through the range together, so none gets a port that another is about to bind, or keeps for a node's restart.
free_port() {
  local file=$clients/last-port lock port tries
  mkdir -p "$clients"
  exec {lock}>>"$file"
  flock "$lock"
  port=$(<"$file")
  : "${port:=$((20000 + RANDOM % 12000))}"
  for ((tries = 0; tries < 100; tries++)); do
    port=$((20000 + (port - 20000 + 1) % 12000))
    accepts "$port" || grep -qsE "^ *[0-9]+: [0-9A-F]+:$(printf %04X "$port") " /proc/net/udp /proc/net/udp6 || break
  done
  echo "$port" >"$file"
  exec {lock}>&-
  [ "$tries" -lt 100 ] || die "found no free port"
  echo "$port"
}

# shellcheck disable=SC2034 # read by those who start nodes
declare -A node_pid=() node_port=() node_gossip=()
# Each node's log file, and its size before the latest start.
declare -A node_log_of=() node_said=()

# start_node NAME FOLDER [FLAG...]: starts a node on loopback with its cache and log in FOLDER, and waits until it
# answers. Sets node_pid[NAME], node_port[NAME] and node_gossip[NAME]; other nodes can --join the gossip port.
#   NODE_PORT, NODE_GOSSIP  fixed ports
#   NODE_BY                 a wrapper command that execs the node
#   NODE_LATER=yes          do not wait; call await_node NAME later
start_node() {
  local name=$1 folder=$2 port=${NODE_PORT:-$(free_port)} gossip=${NODE_GOSSIP:-$(free_port)}
  shift 2
  mkdir -p "$folder"
  # Skip the log lines of earlier runs.
  node_said[$name]=$(stat -c %s "$folder/node.log" 2>/dev/null || echo 0)
  node_log_of[$name]=$folder/node.log
  # shellcheck disable=SC2086 # words of a command
  ${NODE_BY:-} "$binary" --node_name="$name" --listen=127.0.0.1 --port="$port" --bind_host=127.0.0.1 --bind_port="$gossip" \
    --advertise_host=127.0.0.1 --autojoin_udp=false --cache_dir="$folder/cache" --sandbox="${BBB_SANDBOX:-auto}" "$@" \
    >>"$folder/node.log" 2>&1 </dev/null &
  node_pid[$name]=$!
  # Suppresses the shell's "Killed" message.
  disown
  # shellcheck disable=SC2034
  node_port[$name]=$port node_gossip[$name]=$gossip
  [ "${NODE_LATER:-no}" = yes ] || await_node "$name"
}
await_node() {
  local name=$1 port=${node_port[$1]} said=${node_log_of[$1]} deadline=$((SECONDS + 60))
  # The port opens shortly before the node serves it, so wait for the log line too.
  until grep -aqF "listens on 127.0.0.1:$port" <(tail -c +$((node_said[$name] + 1)) "$said" 2>/dev/null) && accepts "$port"; do
    if ! kill -0 "${node_pid[$name]}" 2>/dev/null; then
      tail -n 20 "$said" >&2
      die "node $name exited at startup; its log is $said"
    fi
    [ $SECONDS -lt $deadline ] || die "node $name does not answer on port $port; its log is $said"
    sleep 0.1
  done
}

# stop_node NAME [SIGNAL]: stops a node and waits for it. Kills it after 30 s.
stop_node() {
  local name=$1 pid=${node_pid[$1]:-} deadline=$((SECONDS + 30))
  [ -n "$pid" ] || return 0
  unset "node_pid[$name]"
  kill -s "${2:-TERM}" "$pid" 2>/dev/null || true
  while kill -0 "$pid" 2>/dev/null && [ $SECONDS -lt $deadline ]; do sleep 0.1; done
  if kill -0 "$pid" 2>/dev/null; then
    warn "node $name did not end within 30 s: killed"
    kill -s KILL "$pid" 2>/dev/null || true
  fi
}

# Stops all nodes in parallel.
stop_nodes() {
  local name
  for name in "${!node_pid[@]}"; do kill "${node_pid[$name]}" 2>/dev/null || true; done
  # A second signal would skip the drain.
  for name in "${!node_pid[@]}"; do stop_node "$name" 0; done
}
