# shellcheck shell=bash disable=SC2154 # scripts/setup-clients sets tool, folder and log
# The sources of tests/tools.txt. Each puts packages into $folder, without root. The package managers verify what they download.

# download COMMAND...: runs a command that needs the network.
download() {
  "$@" >>"$log" 2>&1 && return
  tail -n 10 "$log" >&2
  die "the download of $tool failed; see $log"
}

# micromamba reads the user's settings, but writes to another home.
from_conda() { conda_command create "$@"; }
conda_command() {
  has_program micromamba || lacks micromamba
  mkdir -p "$clients/conda"
  [ ! -e "$HOME/.condarc" ] || export CONDARC=${CONDARC:-$HOME/.condarc}
  [ ! -e "$HOME/.mambarc" ] || export MAMBARC=${MAMBARC:-$HOME/.mambarc}
  HOME=$clients/conda MAMBA_ROOT_PREFIX=$clients/conda/root \
    download flock "$clients/conda" micromamba "$1" --yes --no-pyc --prefix "$folder" -c conda-forge "${@:2}"
}

from_npm() {
  need_programs npm
  download npm --prefix "$folder" install --no-audit --no-fund --ignore-scripts "$@"
}

# from_pypi VERSION PACKAGE...: takes Python from conda-forge unless the machine has that version.
from_pypi() {
  "python$1" -m venv "$folder" >>"$log" 2>&1 || { rm -rf "$folder" && from_conda "python=$1" pip; }
  # Most modules are never imported, and Python compiles the others on first use.
  download "$folder/bin/python" -m pip install --disable-pip-version-check --no-cache-dir --no-compile "${@:2}"
}

# apt_download TYPE RELEASE ARGUMENT...: runs apt-get in $folder/downloads, with lists of its own and as if nothing was installed.
# Without a RELEASE, it uses the machine's sources.
apt_download() {
  local type=$1 release=$2 state=$clients/apt/$1-${2:-system} archive
  local apt=(flock "$state" apt-get -o "Dir::State::Lists=$state/lists" -o "Dir::State::Status=$state/status" -o "Dir::Cache=$state"
    -o "Dir::Cache::Archives=$folder/downloads" -o APT::Sandbox::User=)
  has_program apt-get || lacks "apt-get to download $tool"
  mkdir -p "$state/lists/partial" "$folder/downloads/partial"
  touch "$state/status"
  if [ -n "$release" ]; then
    # shellcheck disable=SC2016 # a variable of apt
    archive=$(apt-get indextargets --no-release-info --format '$(REPO_URI) $(COMPONENT)' | awk '/\/debian\/ main$/ && !n++ { print $1 }')
    [ -n "$archive" ] || lacks "Debian's archive among apt's sources to download $tool"
    echo "$type [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $archive $release main" >"$state/sources.list"
    apt+=(-o "Dir::Etc::SourceList=$state/sources.list" -o Dir::Etc::SourceParts=/dev/null)
  fi
  # A source that fails may be one that the package does not come from.
  "${apt[@]}" update >>"$log" 2>&1 || true
  download env --chdir="$folder/downloads" "${apt[@]}" "${@:3}"
}

# Servers are only unpacked, because their installation would start a service that listens on all addresses.
unpack_debs() {
  local package
  for package in "$folder"/downloads/*.deb; do dpkg-deb --extract "$package" "$folder"; done
  rm -r "$folder/downloads"
}

from_debs() {
  apt_download deb "$1" download "${@:2}"
  unpack_debs
}

from_debs_with_dependencies() {
  apt_download deb "$1" install --yes --download-only --no-install-recommends "${@:2}"
  unpack_debs
}

from_deb_source() {
  apt_download deb-src "$1" source --download-only "$2"
  tar --extract --no-same-owner --strip-components=1 --directory="$folder" --file "$folder"/downloads/*.orig.tar.*
  rm -r "$folder/downloads"
}
