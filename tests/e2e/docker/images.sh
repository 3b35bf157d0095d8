# shellcheck shell=bash
# Makes the suite's images from Debian's packages, and pushes them. Sourced after registry.sh.

# add_files TAG FOLDER [TAR_OPTION...]: adds a layer to the image.
add_files() {
  tar -C "$2" --exclude=./usr/share/{doc,man,locale} "${@:3}" -cf "$work/layer.tar" . && make_image "$1" "$1" "$work/layer.tar"
}

make_engine() {
  local top=$work/engine
  mkdir -p "$top"/usr/{sbin,lib/python3}
  ln -s iptables-nft "$top/usr/sbin/iptables"
  ln -s ip6tables-nft "$top/usr/sbin/ip6tables"
  cp -R "$clients"/testcontainers/lib/python3.13/site-packages "$top/usr/lib/python3/dist-packages"
  add_files engine "${BBB_DOCKER_ROOT:-$clients/docker-image}" && add_files engine "$top"
}

# Like the official image, it starts as root and gives its volume to another user.
make_postgres() {
  local top=$work/postgres
  mkdir -p "$top/etc"
  echo 'postgres:x:999:999::/:/bin/sh' >"$top/etc/passwd"
  cat >"$top/start" <<'END'
install -d -o 999 /data /run/postgresql
as_postgres() { setpriv --reuid=999 --regid=999 --clear-groups "$@"; }
as_postgres initdb --no-sync --auth=trust --username="$POSTGRES_USER" /data
echo 'host all all all trust' >>/data/pg_hba.conf
echo "CREATE DATABASE $POSTGRES_DB" | as_postgres postgres --single -F -D /data postgres
as_postgres postgres -F -D /data -k /run/postgresql -h '*'
END
  add_files postgres "$clients/postgres-image" --exclude={'libLLVM*','libz3*','*perl*',bitcode,i18n} && add_files postgres "$top"
  umoci config --image "$layout:postgres" --config.env=PATH=/usr/lib/postgresql/17/bin:/usr/bin --config.volume=/data --config.cmd={sh,-e,/start}
}

# push_index NAME: makes the tag `multi`, an index with the manifest of the tag `1`. Prints its digest.
push_index() {
  local url=http://${registry_at[open]}/v2/$1/manifests type=application/vnd.oci.image manifest index
  curl -fsS -H "Accept: $type.manifest.v1+json" "$url/1" >"$work/manifest"
  manifest="\"digest\": \"sha256:$(sha256sum <"$work/manifest" | cut -c -64)\", \"size\": $(wc -c <"$work/manifest")"
  manifest+=", \"platform\": {\"os\": \"linux\", \"architecture\": \"$(dpkg --print-architecture)\"}"
  index="{\"schemaVersion\": 2, \"manifests\": [{\"mediaType\": \"$type.manifest.v1+json\", $manifest}]}"
  curl -fsS -X PUT -H "Content-Type: $type.index.v1+json" -d "$index" "$url/multi" && echo "sha256:$(hash_of "$index")"
}

push_images() {
  local name
  for name in engine postgres shell; do make_image $name none; done
  { make_engine && make_postgres && add_files shell "$clients/small-image"; } || die "cannot make the images"
  push engine acme/tests:1
  push postgres library/postgres:17
  push shell library/shell:1
  push shell acme/shell:1
  # Bazel starts its scripts for tests with this program.
  mkdir -p "$work/env/usr/bin"
  ln -s /bin/busybox "$work/env/usr/bin/env"
  make_image toolchain shell
  add_files toolchain "$work/env"
  push toolchain acme/toolchain:2
}
