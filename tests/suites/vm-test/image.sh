# Builds the disk image, the kernel and the initramfs of scripts/vm-test. Sourced, never run.
# shellcheck shell=bash

GUEST_PACKAGES=(
  systemd systemd-sysv systemd-resolved udev dbus kmod procps linux-image-amd64 openssh-server
  docker.io docker-cli docker-registry apparmor ufw firewalld nftables iptables iproute2
  busybox-static dnsmasq-base curl ca-certificates libstdc++6 nfs-kernel-server nfs-common
  open-iscsi tgt multipath-tools e2fsprogs
)

systemctl_offline() { SYSTEMD_LOG_LEVEL=err chroot "$1" systemctl --quiet "${@:2}"; }

# configure_guest ROOT: the network, SSH and the set of services that start at boot.
configure_guest() {
  local root=$1 unit
  echo vm >"$root/etc/hostname"
  echo '127.0.1.1 vm' >>"$root/etc/hosts"
  # A fixed ID avoids the first-boot presets, which enable every installed service.
  tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
  touch "$root/etc/.updated" "$root/var/.updated"
  printf '%s\n' '[Match]' 'Name=eth0' '[Network]' 'Address=10.0.2.15/24' 'Gateway=10.0.2.2' \
    'LinkLocalAddressing=no' 'IPv6AcceptRA=no' >"$root/etc/systemd/network/eth0.network"

  ssh-keygen -q -t ed25519 -N '' -C vm-test -f "$IMAGE/key"
  install -D -m 600 "$IMAGE/key.pub" "$root/root/.ssh/authorized_keys"
  printf '%s\n' 'UsePAM no' 'MaxSessions 50' >"$root/etc/ssh/sshd_config.d/vm-test.conf"

  systemctl_offline "$root" enable systemd-networkd
  systemctl_offline "$root" disable docker-registry firewalld systemd-networkd-wait-online \
    nfs-server nfs-blkmap nfs-client.target rpcbind.service rpcbind.socket \
    open-iscsi iscsid.service tgt multipathd.service multipathd.socket
  for unit in getty.target serial-getty@.service timers.target ldconfig.service systemd-binfmt.service \
    systemd-pstore.service sys-kernel-{config,debug,tracing}.mount sys-fs-fuse-connections.mount \
    modprobe@{drm,efi_pstore,fuse,configfs}.service; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit"
  done
  mkdir -p "$root/share" "$root/var/log/journal"
}

# build_initramfs ROOT: one that only mounts the disk. Debian's takes half a minute under emulation.
build_initramfs() {
  local root=$1 tree=$IMAGE/initramfs kernel module modules=()
  kernel=$(basename "$root"/usr/lib/modules/*)
  mkdir -p "$tree"/{dev,disk}
  cp "$root/usr/bin/busybox" "$tree/"
  for module in $(chroot "$root" modprobe -S "$kernel" --show-depends -a crc32c_generic virtio_blk ext4 |
    awk '$1 == "insmod" && !/intel/ && !seen[$2]++ { print $2 }'); do
    modules+=("$(basename "$module" .xz)")
    xz -dc "$root$module" >"$tree/${modules[-1]}"
  done
  {
    echo '#!/busybox sh'
    printf '/busybox insmod /%s\n' "${modules[@]}"
    echo '/busybox mount -t devtmpfs dev /dev'
    echo '/busybox mount -t ext4 /dev/vda /disk'
    echo 'exec /busybox switch_root /disk /sbin/init'
  } >"$tree/init"
  chmod +x "$tree/init"
  (cd "$tree" && find . | cpio --quiet -o -H newc) >"$IMAGE/initramfs.cpio"
  cp "$root/boot/vmlinuz-$kernel" "$IMAGE/vmlinuz"
  rm -r "$tree"
}

is_image_current() { cmp --silent "$PARTS/image.sh" "$IMAGE/recipe"; }

build_image() {
  [ "$(id -u)" = 0 ] || fail "building the image needs root"
  need mke2fs:e2fsprogs cpio:cpio xz:xz-utils
  local root=$IMAGE/root
  rm -rf "$IMAGE"
  mkdir -p "$IMAGE"
  if [ -n "${CLUSTERD_VM_ROOT:-}" ]; then
    cp -a "$CLUSTERD_VM_ROOT" "$root"
  else
    need mmdebstrap:mmdebstrap
    step "Installing Debian 13 into $IMAGE (about 3 minutes)"
    mmdebstrap --variant=apt --architectures=amd64 --include="${GUEST_PACKAGES[*]}" trixie "$root"
  fi
  configure_guest "$root"
  build_initramfs "$root"
  mke2fs -q -t ext4 -E lazy_itable_init=0 -d "$root" "$IMAGE/base.img.new" 8G >/dev/null
  rm -rf "$root"
  mv "$IMAGE/base.img.new" "$IMAGE/base.img"
  cp "$PARTS/image.sh" "$IMAGE/recipe"
}
