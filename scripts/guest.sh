# shellcheck shell=bash
# Makes the parts of an emulated Debian machine, for scripts/kernel-trial and tests/packages/make-guest. Sourced after lib.sh.

# In the order of loading. Each kernel has some of them built in.
modules=(virtio virtio_ring virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk crc16 crc32c_generic mbcache jbd2 ext4 fuse overlay tun
  failover net_failover dimlib virtio_net libcrc32c nfnetlink nf_tables nf_reject_ipv4 nf_reject_ipv6 nft_reject nft_reject_inet)

# unpack ARCH SUITE PACKAGES FOLDER: runs none of the packages' scripts, so it works for any architecture.
unpack() {
  [ "$(cat "$4.done" 2>/dev/null)" != "$3" ] || return 0
  say "unpacking $4"
  rm -rf "$4"
  mmdebstrap --quiet --variant=extract --architectures="$1" --skip=check/qemu --include='?essential' --include="$3" "$2" "$4" http://deb.debian.org/debian ||
    die "the download of $3 failed"
  echo "$3" >"$4.done"
}

# make_initramfs KERNEL_FOLDER ROOT_FOLDER OUTPUT: it loads the modules with the root's BusyBox, and starts the system on the disk.
make_initramfs() (
  tree=$(mktemp -d)
  trap 'rm -rf "$tree"' EXIT
  mkdir "$tree"/{dev,modules,root}
  cp "$2/usr/bin/busybox" "$tree/"
  cp "${root:?}/scripts/kernel-trial-boot" "$tree/init"
  for index in "${!modules[@]}"; do
    file=$(find "$1" -name "${modules[index]}.ko*")
    [ -z "$file" ] || xz -dcf "$file" >"$tree/modules/$((10 + index)).ko"
  done
  (cd "$tree" && find . | cpio --quiet -o -H newc) >"$3"
)
