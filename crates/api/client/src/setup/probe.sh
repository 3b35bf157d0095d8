# Prints what a C++ toolchain must know of this system, as lines of KEY=VALUE. $1 is the compiler that the user names.
# It needs only a POSIX shell and uname, and writes to the current folder.
exec 2>&1
export LC_ALL=C

fail() {
  echo "$*"
  exit 1
}

# Prints the absolute path of the first of these programs that exists.
first_of() {
  for candidate in "$@"; do
    found=$(command -v "$candidate") && [ -f "$found" ] && [ -z "${found%%/*}" ] && echo "$found" && return
  done
  return 1
}

# Finds a program that is installed only with its version, like clang-19.
newest() {
  number=40
  until first_of "$1-$number"; do
    number=$((number - 1))
    [ $number -gt 4 ] || return 1
  done
}

# Bazel compiles and links both languages with the C compiler. Actions have its PATH instead of the image's.
compile() { PATH=/bin:/usr/bin:/usr/local/bin "$cc" "$@"; }
builds() { errors=$(compile -o probe.out "$@" 2>&1); }

print_include_folders() {
  compile -E -v -o probe.out "$@" 2>&1 | while IFS= read -r line; do
    case $line in ' /'*) [ ! -d "${line# }" ] || echo "include=${line# }" ;; esac
  done
}

echo "machine=$(uname -m)"
[ ! -x /bin/bash ] || echo bash=yes
if [ "$1" = none ]; then
  echo platform_only=yes
  exit 0
elif [ -n "$1" ]; then
  cc=$(first_of "$1" || newest "$1") || fail "it has no program $1; correct --compiler"
else
  cc=$(first_of "${CC:-gcc}" gcc clang cc || newest gcc || newest clang) || exit 0
fi
case ${cc##*/} in *++*) fail "$cc would compile C as C++; name the C compiler with --compiler" ;; esac

echo 'int main(void) { return 0; }' >probe.c
printf '#include <string>\nint main(int, char **words) { return std::string(*words).empty(); }\n' >probe.cc
case $(compile -E -dM probe.c) in
  *__clang__*) kind=clang paths='' ;;
  *__GNUC__*) kind=gcc paths=-fno-canonical-system-headers ;;
  *) fail "$cc is neither GCC nor Clang; name one with --compiler" ;;
esac
version=$(compile -dumpversion)
folder=${cc%/*} major=${version%%.*}
# A local action runs this path on the client. With the version in the name, it fails there instead of using another compiler.
for versioned in "$folder/$kind-$major" "$folder/$(compile -dumpmachine)-$kind-$version"; do
  # Clang takes its target and its configuration from other names.
  case ${cc##*/} in cc | "$kind") ;; *) break ;; esac
  # shellcheck disable=SC3013 # POSIX has -ef since 2024, and dash and BusyBox have it
  if [ "$versioned" -ef "$cc" ]; then cc=$versioned; fi
done
printf '%s\n' "compiler=$cc" "kind=$kind" "version=$version" "path_flag=$paths"

# Bazel prefers these linkers for local builds too.
for linker in -fuse-ld=lld -fuse-ld=gold ''; do
  builds $linker ${linker:+-Wl,--start-lib,--end-lib} probe.c && break
  [ -n "$linker" ] || fail "$cc cannot build a C program: $errors"
done
echo "linker_flag=$linker"

print_include_folders $paths probe.c
[ $kind = gcc ] || echo "include=$(compile -print-resource-dir)/share"
if builds $linker $paths probe.cc -lstdc++; then
  echo library=stdc++
  print_include_folders $paths probe.cc
elif builds $linker $paths -stdlib=libc++ probe.cc -lc++; then
  echo library=c++
fi
# A workspace can choose this library with its own flags.
print_include_folders $paths -stdlib=libc++ probe.cc
! builds -E -std=c++17 probe.cc || echo standard_flag=-std=c++17

for tool in ar cpp dwp gcov ld llvm-cov llvm-profdata nm objcopy objdump strip; do
  path=$(first_of "$folder/$tool-$major" "$folder/$tool" "$folder/llvm-$tool" "$tool" "llvm-$tool-$major" "llvm-$tool")
  echo "tool=$tool ${path:-$folder/$tool}"
done
