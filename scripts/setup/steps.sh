# shellcheck shell=bash disable=SC2154 # scripts/setup-clients sets tool, folder and log
# The steps of tests/tools.txt: what a tool needs beyond its packages.

# get_bazel VERSION SHA256: leaves the program as bazel/bazel, and its startup options in bazel/startup.
# Without micromamba, it downloads the release for x86-64 that has this checksum.
get_bazel() {
  if has_program micromamba || [ "$(uname -m)" != x86_64 ]; then
    from_conda "bazel=$1"
    unwrap_bazel
  else
    download curl --fail --silent --show-error --location --retry 3 --create-dirs --output "$folder/bazel" \
      "https://github.com/bazelbuild/bazel/releases/download/$1/bazel-$1-linux-x86_64"
    sha256sum --check --status <<<"$2  $folder/bazel" || die "the download of bazel has a wrong checksum"
    chmod +x "$folder/bazel"
    : >"$folder/startup"
  fi
  bazel_version=9 write_offline_bazelrc "common '--inject_repository=bazel_skylib=$root/tests/bazel/modules/bazel_skylib'" \
    "common '--inject_repository=com_google_googletest=$clients/googletest'"
}

# Many tests start a Bazel server. With an archive of its classes, a first build takes a third less CPU time.
# shellcheck disable=SC2034 # read by scripts/bazel.sh
archive_classes() {
  local bazel_version=9 bazel_short_lived=yes bazel_used=/dev/null
  local bazel_startup=("--host_jvm_args=-XX:ArchiveClassesAtExit=$folder/classes.jsa")
  # Bazel's own JDK cannot write such an archive.
  [ -e "$folder/lib/jvm/lib/server/classes.jsa" ] || return 0
  (
    cd "$root/examples/primes" || exit
    bz classes test --lockfile_mode=off --disk_cache="$bazel_bases/9-classes/cache" //...
    bz classes shutdown
  ) || die "Bazel does not start; see $bazel_log"
  remove_trees "$bazel_bases/9-classes"
  echo "--host_jvm_args=-XX:SharedArchiveFile=$folder/classes.jsa" >>"$folder/startup"
}

# install_group FILE GROUP: adds a dependency group of a pyproject.toml to the tool's Python.
install_group() { download "$folder/bin/python" -m pip install --disable-pip-version-check --no-cache-dir --no-compile --group "$root/$1:$2"; }

# download_wheels PACKAGE...: leaves these packages and their dependencies in `wheels`.
download_wheels() { download "$folder/bin/python" -m pip download --disable-pip-version-check --no-cache-dir --dest "$folder/wheels" "$@"; }

# conda-forge's 'bazel' is a wrapper that forces --batch. The real one needs the unpacked copy and the JDK beside it.
unwrap_bazel() {
  ln -s bin/bazel-real "$folder/bazel"
  local unpacked=("$folder"/share/bazel/install/*/)
  printf '%s\n' "--install_base=${unpacked[0]%/}" "--server_javabase=$folder/lib/jvm" >"$folder/startup"
}

# This package depends on tools for Java rules that conda-forge lacks. An address installs it without them.
get_bazel_8() {
  conda_command install "$(micromamba search -c conda-forge "bazel=$1" | awk '$1 == "URL" { print $2 }')"
  unwrap_bazel
  bazel_version=8 write_offline_bazelrc
}

# Bazel 7 gets Debian's rule sets. Their rules stay as they are, but those that would download a toolchain get another MODULE.bazel.
write_bazelrc_7() {
  local share=$folder/usr/share/bazel modules=$folder/modules name java_tools=("$folder"/usr/lib/*/bazel/java_tools)
  mkdir "$modules"
  for name in cc java license proto python rust; do mv "$share/rules/$name" "$modules/rules_$name"; done
  for name in features skylib; do mv "$share/tools/$name" "$modules/bazel_$name"; done
  mv "$share/tools/platforms" "$modules"
  mv "$folder"/usr/share/cargo/registry/tinyjson-* "$modules/rules_rust_tinyjson"
  cp "$modules/rules_rust/util/process_wrapper/BUILD.tinyjson.bazel" "$modules/rules_rust_tinyjson/BUILD"
  for name in apple_support protobuf zlib; do write_module "$name"; done
  # Bazel refuses the override of a module that nothing depends on.
  write_module buildozer rules_rust
  write_module rules_python bazel_skylib platforms
  write_module rules_rust bazel_features bazel_skylib platforms rules_cc rules_license rules_rust_tinyjson
  write_module rules_rust_tinyjson rules_rust
  # Debian's builds of these two need a newer C library than the machine may have. The suite rule_sets mounts those of bazel7.
  for name in ijar singlejar; do printf '#!/bin/sh\nexec "%s" "$@"\n' "/opt/bin/$name" >"${java_tools[0]}/bin/$name"; done
  {
    cat "$root"/tests/bazel/{common,offline}.bazelrc
    for name in "$modules"/*; do echo "common '--override_module=${name##*/}=$name'"; done
    for name in remote_java_tools{,_linux}; do echo "common '--override_repository=rules_java~~toolchains~$name=${java_tools[0]}'"; done
  } >"$clients/bazelrc-7"
}
# write_module NAME [DEPENDENCY...]
write_module() {
  mkdir -p "$modules/$1"
  {
    echo "module(name = \"$1\")"
    [ $# = 1 ] || printf 'bazel_dep(name = "%s")\n' "${@:2}"
  } >"$modules/$1/MODULE.bazel"
}

# The tools of Bazel 4 and 2 load rules from external repositories. Each is replaced by one that exports the native rules.
write_bazelrc_4() {
  local repositories=$folder/repositories repository
  native_rules cc cc_binary cc_import cc_library cc_proto_library cc_test cc_toolchain cc_toolchain_suite objc_library
  native_rules java java_binary java_import java_library java_proto_library java_runtime java_test java_toolchain
  native_rules proto proto_library
  native_rules python py_binary py_library py_test
  # Coverage is not used, but the test rules name its tools.
  new_repository remote_coverage_tools
  printf 'filegroup(name = "%s", visibility = ["//visibility:public"])\n' coverage_report_generator lcov_merger \
    >"$repositories/remote_coverage_tools/BUILD"
  cp -R "$folder/usr/share/bazel/tools/platforms" "$repositories/platforms"
  cp -R "$folder/usr/share/bazel/tools/skylib" "$repositories/bazel_skylib"
  {
    cat "$root/tests/bazel/common.bazelrc"
    for repository in "$repositories"/*; do echo "common --override_repository=${repository##*/}=$repository"; done
    echo "common --override_repository=com_google_absl=$clients/abseil"
    echo "common --override_repository=com_google_googletest=$clients/googletest"
    # Only abseil's benchmarks, which are not built, name this one.
    echo "common --override_repository=com_github_google_benchmark=$clients/googletest"
  } >"$clients/bazelrc-4"
  ln -sf bazelrc-4 "$clients/bazelrc-2"
}
new_repository() {
  install -D -m 644 /dev/null "$repositories/$1/BUILD"
  echo "workspace(name = \"$1\")" >"$repositories/$1/WORKSPACE"
}
# native_rules LANGUAGE RULE...
native_rules() {
  local package=$repositories/rules_$1/$1 rule
  new_repository "rules_$1"
  install -D -m 644 /dev/null "$package/BUILD"
  for rule in "${@:2}"; do
    printf 'def %s(**attributes):\n    native.%s(**attributes)\n\n' "$rule" "$rule"
  done >"$package/defs.bzl"
}

# These releases of abseil and googletest expect the C++ rules to be built in, which they are not in Bazel 9.
adapt_to_bazel() {
  find "$folder" -name BUILD.bazel -exec sed -i '1i load("@rules_cc//cc:defs.bzl", "cc_binary", "cc_library", "cc_test")' {} +
  cp -R "$root/tests/bazel/abseil/$tool/." "$folder"
}

# vendor_crate NAME VERSION: leaves the crate's source in `source`, and that of its locked dependencies in `vendor`.
vendor_crate() {
  install -D /dev/null "$folder/user/src/lib.rs"
  printf '[workspace]\n[package]\nname = "user"\n[dependencies]\n%s = "=%s"\n' "$1" "$2" >"$folder/user/Cargo.toml"
  download env --chdir="$folder/user" cargo vendor --respect-source-config
  mv "$folder/user/vendor/$1" "$folder/source"
  printf '\n[workspace]\n' >>"$folder/source/Cargo.toml"
  download env --chdir="$folder/source" cargo vendor --respect-source-config ../vendor
  rm -r "$folder/user"
}

# With `cache`, npm installs the same packages without a network.
fill_npm_cache() { download npm --prefix "$folder" ci --no-audit --no-fund --ignore-scripts --cache "$folder/cache"; }

# relink PROGRAM...: copies unpacked programs to $folder/programs, and points them at the unpacked libraries and their loader.
relink() {
  local program patchelf=$clients/patchelf/bin/patchelf libraries loader
  libraries=lib/$(uname -m)-linux-gnu
  loader=$(find "$folder" -type f -name 'ld-linux-*.so.?' -print -quit)
  for program in "$@"; do install -D -t "$folder/programs" "$folder/$program"; done
  "$patchelf" --set-interpreter "$loader" "$folder"/programs/*
  "$patchelf" --force-rpath --set-rpath "$folder/usr/$libraries:$folder/$libraries" "$folder"/programs/*
}

link_busybox() {
  local name
  # Newer packages have everything below /usr.
  for name in bin lib lib64; do [ -e "$folder/$name" ] || ln -s "usr/$name" "$folder/$name"; done
  for name in $("$folder/bin/busybox" --list); do [ -e "$folder/bin/$name" ] || ln -s busybox "$folder/bin/$name"; done
}

# Unpacks PostgreSQL for this machine, and makes a root file system with all the stacks.
make_stacks() {
  local server libraries
  server=$(apt-cache depends postgresql | sed -nE 's/^ *Depends: (postgresql-[0-9]+)$/\1/p')
  mapfile -t libraries < <(apt-cache depends "$server" | sed -nE '/llvm/d; s/^ *Depends: (lib.*)/\1/p')
  debian_packages "${libraries[@]}"
  from_debs '' "$server"
  as_root true
  download as_root mmdebstrap --variant=essential \
    --include='bubblewrap default-jdk-headless gcc golang-go libc6-dev nodejs postgresql python3 rustc' bookworm "$folder/root.tar"
}

# make_offline_debian LIST PACKAGE...: a minimal Debian, whose only source for apt is a folder with the listed packages and these.
make_offline_debian() {
  # shellcheck source=packaging/lib.sh
  . "$root/packaging/lib.sh"
  mkdir -p "$folder"
  as_root true
  # shellcheck disable=SC2016 # mmdebstrap passes the root as $1
  download debian_root "$(dpkg --print-architecture)" "$folder/debian.tar" \
    --customize-hook='APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qq --download-only '"$(xargs <"$root/$1") ${*:2}" \
    --customize-hook='cd "$1/srv" && mv ../var/cache/apt/archives/*.deb . && dpkg-scanpackages . >Packages' \
    --customize-hook='echo "deb [trusted=yes] file:/srv ./" >"$1/etc/apt/sources.list"'
}

# make_machine_root PACKAGE...: a minimal Debian with these packages, which boots in a container.
make_machine_root() {
  # shellcheck source=packaging/lib.sh
  . "$root/packaging/lib.sh"
  mkdir -p "$folder"
  as_root true
  download debian_root "$(dpkg --print-architecture)" "$folder/debian.tar" --include="$*"
}

make_base_layer() {
  # shellcheck source=packaging/lib.sh
  . "$root/packaging/lib.sh"
  mkdir -p "$clients/packages"
  as_root true
  download make_image_base "$(dpkg --print-architecture)" "$clients/packages/image-base-1.tar"
}
