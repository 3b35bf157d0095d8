# shellcheck shell=bash
# Runs Bazel and parses its output, for the demo and the end-to-end suites. Sourced after lib.sh.

# The Bazel version: 9, 7 (with real rule sets), 4 (Debian's 4.2.3), 2 (2.1.0 from npm), or host-VERSION for the one on the PATH. Each has its own output bases.
bazel_version=${bazel_version:-9}
# Further startup options.
bazel_startup=()
# Where the output of the last Bazel command went.
bazel_log=${bazel_log:-$clients/bazel.log}
# Output bases. Each used one has a Bazel server, which bazel_shutdown stops.
bazel_bases=${bazel_bases:-$clients/bases}
# The used bases are listed in a file, because subshells add to them.
bazel_used=$bazel_bases/used.$$

bazel_program() {
  case $bazel_version in
    9) echo "$clients/bazel/bazel" ;;
    7 | 8) echo "$clients/bazel$bazel_version/bazel" ;;
    4) echo /usr/bin/bazel ;;
    2) echo "$clients/bazel2/node_modules/@bazel/bazel-linux_x64/bazel-2.1.0-linux-x86_64" ;;
    host-*) type -P bazel ;;
    *) die "bazel_version is '$bazel_version', want 9, 8, 7, 4 or 2" ;;
  esac
}

# bazel_raw BASE ARGUMENT...: runs Bazel in the current folder with the named output base. Ignores the user's bazelrc.
bazel_raw() {
  local base=$bazel_bases/$bazel_version-$1 rc=(--nohome_rc)
  mkdir -p "$bazel_bases"
  echo "$bazel_version-$1" >>"$bazel_used"
  shift
  [ "$bazel_version" = 4 ] || rc+=(--nosystem_rc)
  [[ $bazel_version != [789] ]] || mapfile -t -O ${#rc[@]} rc <"$(dirname "$(bazel_program)")/startup"
  # Bazel servers of tests live too briefly to gain from the JVM's optimizing compiler.
  [ -z "${bazel_short_lived:-}" ] || rc+=(--host_jvm_args=-XX:TieredStopAtLevel=1)
  "$(bazel_program)" --output_user_root="$clients/bazel-root" --output_base="$base" "${rc[@]}" "${bazel_startup[@]}" \
    --bazelrc="$clients/bazelrc-$bazel_version" --max_idle_secs=600 "$@" </dev/null
}

# bz BASE COMMAND ARGUMENT...: like bazel_raw, with plain output written to $bazel_log. Returns Bazel's exit code.
bz() {
  local base=$1 command=$2
  shift 2
  bazel_raw "$base" "$command" --color=no --curses=no --noshow_progress "$@" >"$bazel_log" 2>&1
}

bazel_info() { bazel_raw "$1" info "$2" 2>/dev/null; }

# Selects the Bazel on the PATH if it has modules by default, which began with version 7. Otherwise gets version 9.
choose_bazel() {
  local version
  version=$(bazel --version 2>/dev/null | sed -nE 's/^bazel (([7-9]|[1-9][0-9])\.[0-9.]+).*/\1/p') || true
  if [ -n "$version" ]; then
    bazel_version=host-$version
    [ -s "$clients/bazelrc-$bazel_version" ] || write_offline_bazelrc
  else
    bazel_version=9
    "$root/scripts/setup-clients" bazel
  fi
}

# write_offline_bazelrc [LINE...]: overrides each module that this version of Bazel asks for; see tests/bazel/README.md.
# shellcheck disable=SC2120 # the lines are optional
write_offline_bazelrc() {
  local modules=$clients/modules-$bazel_version bazelrc=$clients/bazelrc-$bazel_version installed name module
  local bazel_startup=(--batch) bazel_used=/dev/null
  remove_trees "$modules"
  mkdir -p "$modules"
  : >"$bazelrc"
  installed=$(cd "$root/examples/primes" && bazel_raw setup info --lockfile_mode=off install_base 2>"$bazel_log") ||
    die "Bazel does not start; see $bazel_log"
  cp -R --no-preserve=mode "$installed/platforms" "$modules"
  sed -nE '/repo_name = None/d; s/^bazel_dep\(name = "([^"]*)".*/\1/p' "$installed/embedded_tools/MODULE.bazel" | while read -r name; do
    mkdir -p "$modules/$name"
    echo "module(name = \"$name\")" >"$modules/$name/MODULE.bazel"
  done
  printf '%s\n' 'bazel_dep(name = "rules_license")' 'use_repo(use_extension("//host:extension.bzl", "host_platform"), "host_platform")' \
    >>"$modules/platforms/MODULE.bazel"
  {
    cat "$root"/tests/bazel/{common,offline}.bazelrc
    # Of two overrides of a module, the later one counts.
    for module in "$modules"/* "$root"/tests/bazel/modules/rules_*; do echo "common '--override_module=${module##*/}=$module'"; done
    printf '%s\n' "$@"
  } >"$bazelrc"
}

# abseil_libraries BASE: prints the targets of abseil's libraries. Run it in abseil's folder.
abseil_libraries() { bazel_raw "$1" query 'kind("cc_library", //absl/...) except attr(testonly, 1, //absl/...)' 2>"$bazel_log"; }

# precompile_headers FOLDER: precompiles the standard headers, which take two thirds of abseil's compile time, and prints Bazel's flags
# for them. Nodes need it as a --sandbox_folder. GCC ignores a precompiled header that was made with other flags, and abseil's -Wvla counts.
precompile_headers() {
  printf '#include <%s>\n' algorithm array atomic chrono cmath cstdint cstdio cstring functional iostream limits map memory mutex \
    random set sstream string thread tuple type_traits unordered_map utility vector >"$1/standard.h"
  g++ -std=c++14 -Wvla -fPIC -x c++-header "$1/standard.h" && chmod -R a+rX "$1" &&
    echo "--cxxopt=-Wvla --cxxopt=-include --cxxopt=$1/standard.h"
}

# Stops the Bazel servers that this script started.
bazel_shutdown() {
  local base pid
  [ -e "$bazel_used" ] || return 0
  while read -r base; do
    pid=$(cat "$bazel_bases/$base/server/server.pid.txt" 2>/dev/null) || continue
    if grep -qs "$bazel_bases/$base" "/proc/$pid/cmdline"; then kill "$pid" 2>/dev/null || true; fi
  done < <(sort -u "$bazel_used")
  rm "$bazel_used"
}

# Prints Bazel's process summary, such as 'INFO: 375 processes: 129 internal, 246 remote.'
bazel_line() { grep -E '^INFO: [0-9]+ process(es)?[:.]' "$bazel_log" | tail -n 1; }
# count_of KINDS: the sum of these kinds of processes, or 'unknown' if the last command printed no summary.
count_of() {
  bazel_line | tr ':,.' '\n' | awk -v kinds="^ [0-9]+ ($1)\$" '$0 ~ kinds { sum += $1 } END { print NR ? sum + 0 : "unknown" }'
}
remote_count() { count_of remote; }
hit_count() { count_of 'remote cache hit'; }
local_count() { count_of 'local|linux-sandbox|processwrapper-sandbox|worker'; }

# ran_where GRPC_LOG: prints 'COUNT WORKER' lines for the results in an --remote_grpc_log file. It searches
# for encoded execution metadata: a worker name followed by a timestamp.
ran_where() {
  python3 - "$1" <<'EOF'
import collections, re, sys
metadata = re.compile(rb"\x4a(?:[\x00-\x7f]|[\x80-\xff][\x01-\x7f])\x0a([\x01-\x3f])", re.DOTALL)
with open(sys.argv[1], "rb") as file:
    said = file.read()
workers = collections.Counter()
for found in metadata.finditer(said):
    end = found.end() + found[1][0]
    name = said[found.end() : end]
    if name.isascii() and name.decode().isprintable() and said[end : end + 1] in (b"\x12", b"\x1a"):
        workers[name.decode()] += 1
for name, count in sorted(workers.items()):
    print(count, name)
EOF
}

# manifest FOLDER: prints the type, executable bit and digest of every file, link and empty folder. Skips the runfiles
# trees and manifests that Bazel writes itself.
manifest() {
  (
    cd "$1" || exit 1
    find -L . -name '*.runfiles' -prune -o -type f ! -name '*.runfiles_manifest' ! -name MANIFEST -print0 |
      LC_ALL=C sort -z | xargs -0 -r sha256sum
    echo executable:
    find -L . -name '*.runfiles' -prune -o -type f -perm -u+x -print | LC_ALL=C sort
  )
}
