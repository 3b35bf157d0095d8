# Finds the C compiler of this system and its tools, and prints lines of KEY=VALUE. $1 is the compiler that the user names.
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

machine=$(uname -m)
echo "machine=$machine"
[ -x /bin/bash ] || echo "warning=the image has no /bin/bash, which Bazel needs for tests, genrules and Clang"
for program in python3 ld.gold ld.lld ld.mold; do
  (PATH=/bin:/usr/bin:/usr/local/bin && first_of $program >/dev/null) || echo "lacks=$program"
done
if [ "$1" = none ]; then
  exit 0
elif [ -n "$1" ]; then
  cc=$(first_of "$1" || newest "$1") || fail "it has no program $1; correct CC, or the --compiler of setup"
elif ! cc=$(first_of "${CC:-gcc}" gcc clang cc || newest gcc || newest clang); then
  echo "warning=the image has no GCC or Clang on its PATH, so it gets no C++ toolchain; --compiler names one elsewhere"
  exit 0
fi
echo "found=$cc"
case ${cc##*/} in *++*) fail "$cc would compile C as C++; name the C compiler with --compiler" ;; esac

echo 'int main(void) { return 0; }' >probe.c
printf '#include <string>\nint main(int, char **words) { return std::string(*words).empty(); }\n' >probe.cc
macros=$(compile -E -dM probe.c)
case $macros in
  *__clang__*) kind=clang ;;
  *__GNUC__*) kind=gcc ;;
  *) fail "$cc is neither GCC nor Clang; name one with --compiler" ;;
esac
case $machine:$macros in
  x86_64:*__x86_64__* | aarch64:*__aarch64__* | arm64:*__aarch64__*) ;;
  x86_64:* | aarch64:* | arm64:*) echo "foreign=$cc" ;;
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
printf '%s\n' "compiler=$cc" "version=$version"

# Bazel tries the same linkers.
for linker in -fuse-ld=lld -fuse-ld=gold ''; do
  builds $linker probe.c && break
  [ -n "$linker" ] || fail "$cc cannot build a C program: $errors"
done

# Bazel assumes C++17 and libstdc++. An image without them gets other defaults for its variables.
standard=-std=c++17
builds -E -x c++ $standard probe.c || { standard='' && echo default.BAZEL_CXXOPTS=; }
if builds $linker probe.cc -lstdc++; then
  :
elif builds $linker -stdlib=libc++ probe.cc -lc++; then
  echo "default.BAZEL_CXXOPTS=${standard:+$standard:}-stdlib=libc++"
  echo default.BAZEL_LINKLIBS=-Wl,--as-needed:-lc++:-lm:-Wl,--no-as-needed
else
  echo default.BAZEL_LINKLIBS=-lm
  echo "warning=the image's compiler builds C, but not C++"
fi

for tool in ar c++filt cpp dwp ld nm objcopy objdump strip; do
  llvm=llvm-$tool
  [ $tool != c++filt ] || llvm=llvm-cxxfilt
  echo "tool.$tool=$(first_of "$folder/$tool" "$folder/$llvm" "$tool" "$llvm-$major" "$llvm")"
done

builds $linker --coverage probe.c ||
  echo "warning=the image lacks the compiler's runtime libraries, such as libclang-rt-dev, so coverage and sanitizers fail to link"

# Only the compiler's own tools can read its coverage data.
own() { first_of "$folder/$1-$major" "$folder/$1" "$1-$major" "$1"; }
gcov=gcov
if [ $kind = clang ]; then
  gcov=llvm-cov
  for tool in llvm-cov llvm-profdata; do echo "tool.$tool=$(own $tool)"; done
  path=$(first_of find) || echo "warning=the image has no find, which Bazel needs for layering_check"
fi
path=$(own $gcov) || echo "warning=the image has no $gcov, without which bazel coverage reports nothing for C and C++"
echo "tool.gcov=$path"
