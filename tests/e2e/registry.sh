# shellcheck shell=bash
# Starts Docker's registry on loopback, and makes and pushes images. Sourced after lib.sh.

declare -A registry_pid=() registry_at=()
layout=$work/layout

# registry_starts NAME [LINE...]: a registry with further lines of configuration. All share one storage.
registry_starts() {
  local name=$1
  shift
  : "${registry_at[$name]:=127.0.0.1:$(free_port)}"
  printf '%s\n' 'version: 0.1' "storage: {filesystem: {rootdirectory: '$work/registry'}}" 'log: {level: error}' \
    "http: {addr: '${registry_at[$name]}'}" "$@" >"$work/$name.yml"
  "$clients/registry/usr/bin/docker-registry" serve "$work/$name.yml" >>"$work/$name.requests" 2>&1 </dev/null &
  registry_pid[$name]=$!
  disown
  wait_until 30 accepts "${registry_at[$name]#*:}" || die "the registry $name does not start; see $work/$name.requests"
}
registries_end() {
  [ ${#registry_pid[@]} = 0 ] || kill -s KILL "${registry_pid[@]}"
  registry_pid=()
}
trap 'registries_end; ended' EXIT

# make_image TAG BASE [LAYER...]: adds tar files to the image with the tag BASE, or to an empty one for 'none'.
make_image() {
  local tag=$1 base=$2 layer
  shift 2
  [ -e "$layout" ] || umoci init --layout "$layout"
  if [ "$base" = none ]; then umoci new --image "$layout:$tag"; else umoci tag --image "$layout:$base" "$tag"; fi
  for layer in "$@"; do umoci raw add-layer --image "$layout:$tag" "$layer" || die "cannot add $layer to $tag"; done
}
# make_small_image TAG: BusyBox, Bash and tcc. Bazel's tests and Buck2's genrules start with /usr/bin/env.
make_small_image() {
  tar -C "$clients/small-image" -cf "$work/$1.tar" .
  tar -C "$clients/small-image" -rf "$work/$1.tar" --transform=s,bin/busybox,usr/bin/env, bin/busybox
  make_image "$1" none "$work/$1.tar"
}
# push TAG NAME: copies an image to the registry 'open'.
push() {
  skopeo --insecure-policy copy --quiet --dest-tls-verify=false "oci:$layout:$1" "docker://${registry_at[open]}/$2" || die "cannot push $2"
}
