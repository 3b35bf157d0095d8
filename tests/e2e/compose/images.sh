# shellcheck shell=bash disable=SC2154 # lib.sh sets the folders
# Stand-ins for the public images, made from packages. Rust's is in rust.Dockerfile.

# What the Dockerfiles can install without a network.
offered="$(xargs <"$root/packaging/image/packages") curl g++ git haproxy"
debian_tar=$clients/packages/compose-$(cksum <<<"$offered" | cut -d' ' -f1).tar

# Makes a minimal Debian, whose only source for apt is a folder with the offered packages.
make_debian() (
  set -e
  . "$root/packaging/lib.sh"
  mkdir -p "$clients/packages"
  # shellcheck disable=SC2016 # mmdebstrap passes the root as $1
  debian_root "$(dpkg --print-architecture)" "$debian_tar" \
    --customize-hook='APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qq --download-only '"$offered" \
    --customize-hook='cd "$1/srv" && mv ../var/cache/apt/archives/*.deb . && dpkg-scanpackages . >Packages' \
    --customize-hook='echo "deb [trusted=yes] file:/srv ./" >"$1/etc/apt/sources.list"'
)

import_base_images() {
  docker import "$debian_tar" debian:bookworm-slim
  tar -C "$clients/garage/bin" -c garage | docker import - dxflrs/garage:v2.2.0
} >"$log"

# Starts a mirror of Docker Hub for the nodes, and sets MIRROR to its URL.
start_mirror() {
  # shellcheck disable=SC2034 # read by registry.sh
  registry_at[open]=0.0.0.0:5000
  registry_starts open
  tar -C "$clients/gcc-image" --exclude=./usr/share --exclude={'lto1','*lto-dump*','lib*san.*'} -cf "$work/gcc.tar" .
  tar -C "$clients/small-image/bin" --transform=s,busybox,./usr/bin/awk, -rf "$work/gcc.tar" busybox
  make_image gcc none "$work/gcc.tar"
  rm "$work/gcc.tar"
  push gcc library/gcc:14
  export MIRROR=http://$gateway:5000
}
