# shellcheck shell=bash
# Makes the artifacts of a release, for scripts/release, scripts/release-macos and tests/packages/run. Sourced after scripts/lib.sh.
# The functions expect 'set -e'. ARCH is a Debian architecture: amd64 or arm64.

# shellcheck source=scripts/lib.sh
packaging=${root:?}/packaging
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml" | head -n 1)
maintainer=${BBB_MAINTAINER:-buildbuildbuild maintainers <buildbuildbuild@example.org>}
# 1 (fast) to 9 (small).
compression=${BBB_COMPRESSION:-9}
# The time of every file, so that the same binary gives the same archives.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
# The user and group of the image. The Dockerfile and the manifests in kubernetes/ and helm/ repeat the number.
image_user=10001

is_static() { ! readelf --program-headers "$1" | grep INTERP >/dev/null; }

# strip_binary ARCH FROM TO
strip_binary() {
  "$(cpu_of "$1")-linux-gnu-strip" --remove-section=.comment --remove-section=.note -o "$3" "$2"
  chmod 755 "$3"
}

# stable_tar FOLDER ARGUMENT...: writes a tar archive that depends only on names, modes and contents.
stable_tar() {
  local folder=$1
  shift
  tar --create --directory="$folder" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner "$@"
}

# Prints the manual page, with the flags of docs/reference/flags.md.
manual() {
  sed -e "s/@VERSION@/$version/; s/@DATE@/$(date -u -d "@$SOURCE_DATE_EPOCH" +%F)/; /^@FLAGS@$/,\$d" "$packaging/buildbuildbuild.1"
  awk '
    /^Commands:/ { on = 1 }
    /^```/ { on = 0 }
    !on || !NF { next }
    { gsub(/\\/, "\\e"); gsub(/-/, "\\-") }
    /^[A-Z].*:$/ {
      if (verbatim) print ".fi"
      print ".SS " substr($0, 1, length($0) - 1)
      verbatim = /^(Example|Values|Environment)/
      if (verbatim) print ".nf"
      next
    }
    verbatim { print "\\&" substr($0, 3); next }
    /^          / { sub(/^ +/, ""); print "\\&" $0; next }
    { sub(/^ +/, ""); print ".TP\n\\fB" $0 "\\fR" }
    END { if (verbatim) print ".fi" }
  ' "$root/docs/reference/flags.md"
  sed '1,/^@FLAGS@$/d' "$packaging/buildbuildbuild.1"
}

# make_bom ARCH BINARY BOM NOTICES: writes the CycloneDX bill of materials and the licence texts of the crates.
make_bom() {
  command -v cargo >/dev/null || die "needs Rust: there is no cargo on the PATH"
  python3 "$packaging/bom.py" buildbuildbuild "$(cpu_of "$1")-unknown-linux-gnu" "$4" "$2" "$3"
}

# make_tarball ARCH BINARY NOTICES OUTPUT
make_tarball() (
  name=buildbuildbuild-$version-linux-$1 stage=$(mktemp -d)
  trap 'rm -rf "$stage"' EXIT
  umask 022
  install -D -m 755 "$2" "$stage/$name/buildbuildbuild"
  install -m 644 "$root/LICENSE" "$root/README.md" "$root/CHANGELOG.md" "$stage/$name"
  install -m 644 "$3" "$stage/$name/THIRD-PARTY-NOTICES"
  install -D -m 644 -t "$stage/$name/systemd" "$packaging"/systemd/*
  install -D -m 644 -t "$stage/$name/apparmor" "$packaging/apparmor/buildbuildbuild"
  install -D -m 644 -t "$stage/$name/completions" "$packaging"/completions/*
  manual >"$stage/$name/buildbuildbuild.1"
  stable_tar "$stage" "$name" | gzip -n "-$compression" >"$4"
)

# make_deb ARCH BINARY NOTICES OUTPUT
make_deb() (
  deb_version=${version/-/\~} stage=$(mktemp -d)
  trap 'rm -rf "$stage"' EXIT
  umask 022
  chmod 755 "$stage"
  docs=$stage/usr/share/doc/buildbuildbuild
  install -D -m 755 "$2" "$stage/usr/bin/buildbuildbuild"
  install -D -m 644 "$packaging/systemd/buildbuildbuild.service" "$stage/lib/systemd/system/buildbuildbuild.service"
  install -D -m 644 -t "$stage/usr/share/buildbuildbuild" "$packaging/systemd/containers.conf"
  install -D -m 644 "$packaging/systemd/buildbuildbuild.sysusers" "$stage/usr/lib/sysusers.d/buildbuildbuild.conf"
  install -D -m 644 "$packaging/systemd/buildbuildbuild.default" "$stage/etc/default/buildbuildbuild"
  install -D -m 644 -t "$stage/usr/share/buildbuildbuild/apparmor" "$packaging/apparmor/buildbuildbuild"
  install -D -m 644 "$packaging/completions/bash" "$stage/usr/share/bash-completion/completions/buildbuildbuild"
  install -D -m 644 "$packaging/completions/zsh" "$stage/usr/share/zsh/vendor-completions/_buildbuildbuild"
  install -D -m 644 "$packaging/completions/fish" "$stage/usr/share/fish/vendor_completions.d/buildbuildbuild.fish"
  install -D -m 644 "$packaging/debian/lintian-overrides" "$stage/usr/share/lintian/overrides/buildbuildbuild"
  install -D -m 644 "$packaging/debian/copyright" "$docs/copyright"
  gzip -9n <"$3" >"$docs/THIRD-PARTY-NOTICES.gz"
  gzip -9n <"$root/CHANGELOG.md" >"$docs/NEWS.gz"
  printf 'buildbuildbuild (%s) stable; urgency=medium\n\n  * Release %s.\n\n -- %s  %s\n' \
    "$deb_version" "$version" "$maintainer" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$docs/changelog.gz"
  mkdir -p "$stage/usr/share/man/man1"
  manual | gzip -9n >"$stage/usr/share/man/man1/buildbuildbuild.1.gz"

  size=$(du --summarize --apparent-size --block-size=1024 "$stage" | cut -f1)
  install -D -m 755 -t "$stage/DEBIAN" "$packaging"/debian/{postinst,prerm,postrm}
  echo /etc/default/buildbuildbuild >"$stage/DEBIAN/conffiles"
  (cd "$stage" && find lib usr -type f | LC_ALL=C sort | xargs md5sum) >"$stage/DEBIAN/md5sums"
  libraries=''
  is_static "$2" || libraries=', libc6 (>= 2.36), libgcc-s1'
  control=$(<"$packaging/debian/control")
  for pair in "VERSION=$deb_version" "ARCH=$1" "MAINTAINER=$maintainer" "SIZE=$size" "LIBRARIES=$libraries"; do
    control=${control//"@${pair%%=*}@"/"${pair#*=}"}
  done
  echo "$control" >"$stage/DEBIAN/control"
  # Low levels of xz are still slow.
  if [ "$compression" -ge 6 ]; then format=xz; else format=gzip; fi
  dpkg-deb --root-owner-group "-Z$format" "-z$compression" --build "$stage" "$4" >/dev/null
)

# make_wheel PROGRAM TRIPLE FOLDER FLAG...: compiles buildbuildbuild or bbb with these flags of maturin. Writes its wheel to the new
# folder, and beside it the program and its THIRD-PARTY-NOTICES. Needs the tool maturin of tests/tools.txt.
make_wheel() (
  project=buildbuildbuild crate=buildbuildbuild package=buildbuildbuild tools=${clients:?}/maturin/bin options=("${@:4}") stage=$(mktemp -d)
  trap 'rm -rf "$stage"' EXIT
  # On PyPI, the name bbb belongs to another project.
  [ "$1" != bbb ] || project=buildbuildbuild-client crate=tools/portable package=bbb-portable
  [[ $2 != *-linux-* ]] || options+=(--compatibility=manylinux2014 --auditwheel=skip)
  mkdir "$3"
  python3 "$packaging/bom.py" "$package" "$2" "$3/THIRD-PARTY-NOTICES"
  sed "s|@NAME@|$project|; s|@MANIFEST@|$root/crates/$crate/Cargo.toml|" "$packaging/wheel.toml" >"$stage/pyproject.toml"
  cp "$root/LICENSE" "$3/THIRD-PARTY-NOTICES" "$stage"
  # Outside the checkout, rustup would not find the version of Rust that it names.
  rust=$(cd "$root" && rustc --print sysroot)
  (cd "$stage" && PATH=$rust/bin:$PATH "$tools/maturin" build --locked --out="$3" "${options[@]}")
  # The release's programs for Linux are static, so they also run beside musl. maturin refuses that tag for a target with glibc.
  [[ $2 != *-linux-* ]] || "$tools/wheel" tags --remove --platform-tag="+musllinux_1_1_${2%%-*}" "$3"/*.whl
  unzip -p "$3"/*.whl "*/scripts/$1" >"$3/$1"
  chmod 755 "$3/$1"
)

# debian_root ARCH OUTPUT.tar OPTION...: makes a Debian 12 system with apt, without manuals and translations.
# Uses this machine's proxy and date settings for apt, and leaves none of its settings in the result.
debian_root() {
  local arch=$1 output=$2 setting options=()
  shift 2
  while read -r setting; do
    options+=("--aptopt=$setting")
  done < <(apt-config dump | grep -E '^Acquire::(https?::Proxy|Check-Date|Check-Valid-Until)')
  # shellcheck disable=SC2016 # mmdebstrap passes the root as $1
  as_root env SOURCE_DATE_EPOCH="$SOURCE_DATE_EPOCH" mmdebstrap --quiet --variant=apt --format=tar --architectures="$arch" \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/info/*' \
    --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-include=/usr/share/man/man[1-9]' \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-include=/usr/share/doc/*/copyright' \
    "${options[@]}" "$@" \
    --customize-hook='rm -f "$1/etc/apt/apt.conf.d/99mmdebstrap" && : >"$1/etc/resolv.conf" && : >"$1/etc/hostname"' \
    bookworm - >"$output.part"
  mv "$output.part" "$output"
}

# make_image_base ARCH OUTPUT.tar: the first layer of the image.
make_image_base() {
  debian_root "$1" "$2" --include="$(paste -sd, "$packaging/image/packages")" \
    --customize-hook="sh ${packaging@Q}/image/prepare \"\$1\" $image_user"
}

# add_blob LAYOUT TYPE: stores standard input in an OCI layout and prints its descriptor.
add_blob() {
  local blobs=$1/blobs/sha256 digest
  cat >"$blobs/new"
  digest=$(sha256sum <"$blobs/new" | cut -d' ' -f1)
  mv "$blobs/new" "$blobs/$digest"
  jq -cn --arg type "application/vnd.oci.image.$2" --arg digest "sha256:$digest" --argjson size "$(stat -c %s "$blobs/$digest")" \
    '{mediaType: $type, digest: $digest, size: $size}'
}

# make_image ARCH BINARY NOTICES OUTPUT BASE.tar: writes an OCI archive with two layers, Debian and the binary.
make_image() (
  stage=$(mktemp -d)
  trap 'rm -rf "$stage"' EXIT
  umask 022
  layout=$stage/layout layers=() contents=()
  mkdir -p "$layout/blobs/sha256"
  install -D -m 755 "$2" "$stage/files/usr/bin/buildbuildbuild"
  install -D -m 644 "$packaging/debian/copyright" "$stage/files/usr/share/doc/buildbuildbuild/copyright"
  gzip -9n <"$3" >"$stage/files/usr/share/doc/buildbuildbuild/THIRD-PARTY-NOTICES.gz"
  stable_tar "$stage/files" usr >"$stage/files.tar"
  for layer in "$5" "$stage/files.tar"; do
    contents+=("sha256:$(sha256sum <"$layer" | cut -d' ' -f1)")
    layers+=("$(gzip -n "-$compression" <"$layer" | add_blob "$layout" layer.v1.tar+gzip)")
  done
  config=$(jq -c --arg arch "$1" --arg version "$version" --arg user "$image_user:$image_user" '
    .architecture = $arch | .created = (env.SOURCE_DATE_EPOCH | tonumber | todate) | .rootfs.diff_ids = $ARGS.positional
    | .config.User = $user | .config.Labels["org.opencontainers.image.version"] = $version
  ' "$packaging/image/config.json" --args "${contents[@]}" | add_blob "$layout" config.v1+json)
  jq -cn --argjson config "$config" '
    {schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config, layers: $ARGS.positional}
  ' --jsonargs "${layers[@]}" | add_blob "$layout" manifest.v1+json | jq -c --arg arch "$1" --arg version "$version" '
    {schemaVersion: 2, mediaType: "application/vnd.oci.image.index.v1+json", manifests: [
      . + {platform: {os: "linux", architecture: $arch}, annotations: {"org.opencontainers.image.ref.name": $version}}]}
  ' >"$layout/index.json"
  echo '{"imageLayoutVersion":"1.0.0"}' >"$layout/oci-layout"
  stable_tar "$layout" oci-layout index.json blobs >"$4"
)

# make_manifests OUTPUT: the Kustomize folders, with this version as the tag in the example.
make_manifests() (
  name=buildbuildbuild-$version-kubernetes stage=$(mktemp -d)
  trap 'rm -rf "$stage"' EXIT
  cp -R "$packaging/kubernetes" "$stage/$name"
  sed -i "s/newTag: .*/newTag: \"$version\"/" "$stage/$name/example/kustomization.yaml"
  stable_tar "$stage" --mode=u=rwX,go=rX "$name" | gzip -n "-$compression" >"$1"
)

# make_chart OUTPUT: the Helm chart of this version, as 'helm package' would write it.
make_chart() (
  stage=$(mktemp -d)
  trap 'rm -rf "$stage"' EXIT
  cp -R "$packaging/helm/buildbuildbuild" "$stage"
  sed -Ei "s/^(version|appVersion): .*/\1: \"$version\"/" "$stage/buildbuildbuild/Chart.yaml"
  stable_tar "$stage" --mode=u=rwX,go=rX buildbuildbuild | gzip -n "-$compression" >"$1"
)
