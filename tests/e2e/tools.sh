# shellcheck shell=bash
# Builds with each tool that has an HTTP cache, configured by the output of `setup`. Sourced after members.sh.
#
# TOOL_builds SERVER VERSION builds a project of $parts parts as on a new machine, with the token in BBB_TOKEN. VERSION stands for the
# sources. It fails unless the outputs are right, and leaves the number of parts that came from the cluster in $hits.

parts=${BBB_TOOL_PARTS:-20} hits=''
export NO_PROXY=127.0.0.1 no_proxy=127.0.0.1 NO_COLOR=1 DO_NOT_TRACK=1
# More flags of the client commands.
client_flags=()
# A script of sed for the output of `setup`.
rewrite=''

# Two nodes, on the bucket of s3_flags or else on a folder. The tokens bbb_main, bbb_pull, bbb_reader and bbb_admin write for everybody,
# write in a scope, only read, and only administer.
start_cluster() {
  local name
  {
    echo '[tokens]'
    for name in main pull reader admin; do echo "$name = '$(printf %s "bbb_$name" | sha256sum | cut -d' ' -f1)'"; done
    printf '%s\n' '[[rule]]' 'token = "main"' 'rights = ["upload"]' '[[rule]]' 'token = "pull"' 'rights = ["upload"]' 'scope = "pull/9"' \
      '[[rule]]' 'token = "admin"' 'rights = ["admin"]' \
      '[[rule]]' 'token = "reader"' 'rights = ["read"]' '[[rule]]' 'anyone = true' 'instances = ["public"]' 'rights = ["read"]'
  } >"$work/policy.toml"
  mkdir "$work/bucket"
  [ -n "${s3_flags:-}" ] || s3_flags=(--bucket="file://$work/bucket")
  # shellcheck disable=SC2034 # read by bucket.sh and members.sh
  slots=0 member_flags=(--policy="$work/policy.toml" --required_header=x-admin=open-sesame --cache_size=1GiB)
  members one two
  check "two nodes are a cluster" wait_until 30 knows_both one
  wait_until 30 knows_both two
}
url_of() { echo "http://127.0.0.1:${member_port[$1]}"; }
admin_get() { curl -sf -H 'x-admin: open-sesame' "$(url_of "$1")$2"; }
knows_both() { [ "$(admin_get "$1" /nodes.json | python3 -c 'import json, sys; print(len(json.load(sys.stdin)["nodes"]))')" = 2 ]; } 2>/dev/null
setup_lines() { "$binary" setup "$1" --server="$2" "${client_flags[@]}" ${INSTANCE:+"--instance=$INSTANCE"} | sed "$rewrite"; }
# used TOOL IDENTITY COLUMN: prints a sum of the page.
used() {
  admin_get two /cache/tools.json | python3 -c 'import json, sys
print(sum(row[sys.argv[3]] for row in json.load(sys.stdin)["identities"] if [row["tool"], row["identity"]] == sys.argv[1:3]))' "$@"
}
# A node writes its sums within a minute, or when it stops.
restart_both() {
  bazel_shutdown
  leaves one
  leaves two
  members one two
}
has_used() { [ "$(used "$1" "$2" "$3")" -ge "$4" ]; }

# gets COUNT TOKEN TOOL SERVER VERSION: the build passes with so many hits.
gets() { hits='' && BBB_TOKEN=bbb_$2 "$3_builds" "$4" "$5" && equal "$hits" "$1"; }
# shares TOOL: what must hold for every tool.
shares() {
  local one two
  one=$(url_of one) two=$(url_of two)
  check "$1: main fills the cache" gets 0 main "$1" "$one" 1
  check "$1: a reader gets all parts through another node" gets "$parts" reader "$1" "$two" 1
  check "$1: a pull request uploads" gets 0 pull "$1" "$one" 2
  check "$1: and gets its own parts" gets "$parts" pull "$1" "$two" 2
  check "$1: others get none of them, and a reader's uploads do not fail its build" gets 0 reader "$1" "$two" 2
  check "$1: nor does main get them, or the reader's" gets 0 main "$1" "$two" 2
}
new_project() {
  rm -rf "${work:?}/$1"
  mkdir -p "$work/$1"
  cd "$work/$1" || die "cannot enter $work/$1"
}
# outputs_are VERSION FILE...: each part's output is there, and has the version.
outputs_are() { equal "$(cat "${@:2}" | grep -c "^$1\$")" "$parts"; }

bazel_builds() {
  mkdir -p "$work/bazel"
  cd "$work/bazel" || return
  touch MODULE.bazel
  echo "[genrule(name = 'p%d' % n, outs = ['%d.txt' % n], cmd = '(echo \$(version); echo part%d) >\$@' % n) for n in range($parts)]" >BUILD
  local flags
  mapfile -t flags < <(setup_lines bazel "$1" | sed -n "s/=TOKEN\$/=$BBB_TOKEN/; s/^build //p")
  bz "$suite" clean
  bz "$suite" build "${flags[@]}" ${BAZEL_FLAG:+"$BAZEL_FLAG"} --define=version="$2" --spawn_strategy=local --symlink_prefix=out- //:all &&
    hits=$(hit_count) && outputs_are "$2" out-bin/*.txt
}

# c_builds COMPILER_CACHE VERSION
c_builds() {
  local part
  for part in $(seq "$parts"); do
    printf 'const char *part%s = "\\n%s\\n";\n' "$part" "$2" >"$part.c"
    "$1" gcc -c "$part.c" -o "$part.o" >"$log" 2>&1 || return
  done
  equal "$(grep -alx "$2" ./*.o | wc -l)" "$parts"
}
ccache_builds() {
  local -x CCACHE_DIR=$work/ccache/local CCACHE_REMOTE_STORAGE PATH=$clients/ccache/bin:$PATH
  new_project ccache
  eval "$(setup_lines ccache "$1")"
  CCACHE_REMOTE_STORAGE+=${LAYOUT:+|layout=$LAYOUT}
  c_builds "$clients/ccache/bin/ccache" "version$2" &&
    hits=$("$clients/ccache/bin/ccache" --print-stats | awk '$1 == "remote_storage_hit" { print $2 }')
}

# Half of the parts are Rust.
sccache_builds() {
  local -x SCCACHE_WEBDAV_ENDPOINT SCCACHE_WEBDAV_TOKEN RUSTC_WRAPPER CARGO_INCREMENTAL SCCACHE_IDLE_TIMEOUT=60 SCCACHE_SERVER_PORT
  # Without the cluster, sccache uses this folder.
  local -x SCCACHE_DIR=$work/sccache/local
  local program=$clients/sccache/bin/sccache part built=0
  SCCACHE_SERVER_PORT=$(free_port)
  new_project sccache
  eval "$(setup_lines sccache "$1")"
  "$program" --start-server >"$log" 2>&1 || return
  for part in $(seq $((parts / 2))); do
    echo "pub static PART: &str = \"version$2\";" >"p$part.rs"
    "$program" rustc --crate-name "p$part" --crate-type rlib --emit=dep-info,link --out-dir . "p$part.rs" >"$log" 2>&1 &&
      grep -aq "version$2" "libp$part.rlib" || built=1
  done
  parts=$((parts / 2)) c_builds "$program" "version$2" || built=1
  "$program" --stop-server >"$log"
  hits=$(awk '/^Cache hits +[0-9]/ { print $3 }' "$log")
  return $built
}

gradle_builds() {
  local -x JAVA_HOME=$clients/gradle/lib/jvm GRADLE_USER_HOME=$work/gradle-home
  new_project gradle
  { setup_lines gradle "$1" && echo 'buildCache { local { enabled = false } }'; } >settings.gradle
  cat >build.gradle <<END
def parts = (1..$parts).collect { n ->
  tasks.register("part\$n") {
    def out = file("out/\${n}.txt")
    inputs.property('text', "$2\npart\$n\n".toString())
    outputs.file(out)
    outputs.cacheIf { true }
    doLast { out.text = inputs.properties.text; ${GRADLE_MORE:-} }
  }
}
tasks.register('all') { dependsOn parts }
END
  "$clients/gradle/bin/gradle" --build-cache --no-daemon --console=plain ${GRADLE_MORE:+--info} all >"$log" 2>&1 || return
  hits=$(grep -c FROM-CACHE "$log")
  outputs_are "$2" out/*.txt
}

# npm_workspace NAME VERSION
npm_workspace() {
  local part locked=''
  new_project "$1"
  git init -q
  printf '%s\n' out .turbo .nx node_modules >.gitignore
  echo '{"name": "root", "private": true, "packageManager": "npm@10.0.0", "workspaces": ["p/*"]}' >package.json
  for part in $(seq "$parts"); do
    mkdir -p "p/$part"
    echo "{\"name\": \"p$part\", \"scripts\": {\"build\": \"mkdir -p out && echo $2 >out/part\"}}" >"p/$part/package.json"
    locked+=", \"p/$part\": {\"name\": \"p$part\"}, \"node_modules/p$part\": {\"resolved\": \"p/$part\", \"link\": true}"
  done
  echo "{\"name\": \"root\", \"lockfileVersion\": 3, \"packages\": {\"\": {\"name\": \"root\", \"workspaces\": [\"p/*\"]}$locked}}" >package-lock.json
}
turborepo_builds() {
  local -x TURBO_API TURBO_TEAM TURBO_TOKEN TURBO_TELEMETRY_DISABLED=1 TURBO_NO_UPDATE_NOTIFIER=1
  local -x TURBO_REMOTE_CACHE_SIGNATURE_KEY=${SIGNATURE_KEY:-a-key-of-more-than-thirty-two-bytes}
  npm_workspace turborepo "$2"
  echo '{"remoteCache": {"signature": true}, "globalPassThroughEnv": ["npm_config_*"], "tasks": {"build": {"outputs": ["out/**"]}}}' >turbo.json
  eval "$(setup_lines turborepo "$1")"
  "$clients/turbo/node_modules/.bin/turbo" run build --no-daemon ${TEAM:+"--team=$TEAM"} >"$log" 2>&1 || return
  hits=$(sed -nE 's/^ *Cached: +([0-9]+) cached.*/\1/p' "$log")
  outputs_are "$2" p/*/out/part
}
nx_builds() {
  local -x NX_SELF_HOSTED_REMOTE_CACHE_SERVER NX_SELF_HOSTED_REMOTE_CACHE_ACCESS_TOKEN NX_DAEMON=false NX_NO_CLOUD=true NX_TUI=false
  npm_workspace nx "$2"
  ln -s "$clients/nx/node_modules" node_modules
  echo '{"analytics": false, "targetDefaults": {"build": {"cache": true, "outputs": ["{projectRoot}/out"]}}}' >nx.json
  eval "$(setup_lines nx "$1")"
  node_modules/.bin/nx run-many -t build --output-style=static >"$log" 2>&1 || return
  hits=$(grep -cF '[remote cache]' "$log")
  outputs_are "$2" p/*/out/part
}

go_builds() {
  local -x GOCACHEPROG GOROOT=$clients/go/go GOCACHE=$work/go/unused XDG_CACHE_HOME=$work/go/caches GOTOOLCHAIN=local GOPROXY=off GOFLAGS=-buildvcs=false
  mkdir -p "$work/bin" && ln -sf "$binary" "$work/bin/buildbuildbuild"
  local -x PATH=$work/bin:$clients/go/bin:$PATH
  local part
  new_project go
  "$clients/go/bin/go" telemetry off
  printf 'module parts\ngo 1.24\n' >go.mod
  for part in $(seq "$parts"); do
    mkdir "p$part"
    printf 'package p%s\nvar Version = "version%s"\n' "$part" "$2" >"p$part/p.go"
  done
  eval "$(setup_lines go "$1")"
  GOCACHEPROG+=" --stats ${client_flags[*]}"
  "$clients/go/bin/go" build -x ./p... >"$log" 2>&1 || return
  hits=$((parts - $(grep -c '/compile -o' "$log")))
  equal "$("$clients/go/bin/go" list -export -f '{{.Export}}' ./p... 2>/dev/null | xargs grep -al "version$2" | wc -l)" "$parts"
}

# cache SERVER ACTION ARGUMENT...
cache() { "$binary" cache "$2" --server="$1" --header="x-build-key=$BBB_TOKEN" "${client_flags[@]}" "${@:3}" >"$log" 2>&1; }
files_builds() {
  local part
  new_project files
  cache "$1" restore "parts-$2" || return
  hits=$(find . -type f | wc -l)
  if [ "$hits" = 0 ]; then
    mkdir out
    for part in $(seq "$parts"); do printf '%s\n' "$2" "part$part" >"out/$part"; done
    cache "$1" save "parts-$2" out || return
  fi
  outputs_are "$2" out/*
}
# The lines of `setup files`, as a step that ends at its first error. Installing makes the parts.
job_builds() {
  mkdir -p "$work/bin" && ln -sf "$binary" "$work/bin/buildbuildbuild"
  new_project job
  echo "$2" >package-lock.json
  setup_lines files "$1" | sed "s/^npm install\$/mkdir -p node_modules; for n in \$(seq $parts); do (echo $2; echo \$n) >node_modules\/\$n; done/" >step
  PATH=$work/bin:$PATH sh -eu step >"$log" 2>&1 || return
  hits=$(($(grep -c '^hit ' "$log") * parts))
  outputs_are "$2" node_modules/*
}
