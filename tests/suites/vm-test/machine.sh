# Starts, reaches and stops the virtual machine of scripts/vm-test. Sourced, never run.
# shellcheck shell=bash

# The process ID is checked against the command line, because it may have been reused.
is_running() {
  grep -qsF "$MACHINE/disk.qcow2" "/proc/$(cat "$MACHINE/pid" 2>/dev/null || echo none)/cmdline"
}

# guest COMMAND: runs a shell command line in the machine. All commands share one SSH connection.
guest() {
  is_running || fail "the machine is not running: scripts/vm-test --name $NAME start"
  ssh -F none -i "$IMAGE/key" -p "$(cat "$MACHINE/port")" -o BatchMode=yes -o LogLevel=ERROR \
    -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ConnectTimeout=60 \
    -o ServerAliveInterval=20 -o ServerAliveCountMax=9 -o KexAlgorithms=curve25519-sha256 \
    -o ControlMaster=auto -o ControlPath="$MACHINE/ssh" -o ControlPersist=600 root@127.0.0.1 "$@"
}

# wait_for_guest COMMAND: repeats the command until it succeeds.
wait_for_guest() {
  local deadline=$((SECONDS + 900))
  until is_running && guest "$1" </dev/null >/dev/null 2>&1; do
    is_running || fail "QEMU has exited; see $MACHINE/console.log"
    [ $SECONDS -lt $deadline ] || fail "the machine does not answer; see $MACHINE/console.log"
    sleep 2
  done
}

# launch BACKING_FILE FORMAT [QEMU OPTION...]: starts QEMU on a new copy-on-write disk.
launch() {
  local port cpu=(-accel tcg -cpu Westmere)
  case $ACCELERATOR in
    kvm) cpu=(-accel kvm -cpu host) ;;
    icount) cpu+=(-icount shift=0) ;;
  esac
  rm -rf "$MACHINE"
  mkdir -p "$MACHINE/share"
  qemu-img create -q -f qcow2 -b "$1" -F "$2" "$MACHINE/disk.qcow2"
  shift 2
  # SSH and the API use two adjacent loopback ports. QEMU fails if one is taken.
  for port in $(shuf -i 20000-29998 -n 5); do
    echo "$port" >"$MACHINE/port"
    qemu-system-x86_64 "${cpu[@]}" -smp "$CPUS" -m "$MEMORY" -nodefaults -display none -daemonize \
      -pidfile "$MACHINE/pid" -monitor "unix:$MACHINE/monitor,server,nowait" -serial "file:$MACHINE/console.log" \
      -kernel "$IMAGE/vmlinuz" -initrd "$IMAGE/initramfs.cpio" \
      -append 'console=ttyS0 quiet mitigations=off net.ifnames=0 init_on_alloc=0 no_timer_check nowatchdog
        cryptomgr.notests systemd.default_timeout_start_sec=600' \
      -drive "file=$MACHINE/disk.qcow2,if=virtio,cache=unsafe" -device virtio-rng-pci \
      -nic "user,restrict=on,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:$port-:22,hostfwd=tcp:127.0.0.1:$((port + 1))-:6443" \
      -virtfs "local,path=$MACHINE/share,mount_tag=share,security_model=none,readonly=on" \
      "$@" && return
  done
  fail "QEMU did not start"
}

# Boots once and saves the memory and the disk, so that later starts take seconds.
save_booted_state() {
  step "Booting for the first time (about 2 minutes under emulation)"
  launch "$IMAGE/base.img" raw
  wait_for_guest 'systemctl is-active docker'
  guest bash -e <<'GUEST'
mkdir -p /tmp/image/{bin,tmp} && cp /usr/bin/busybox /tmp/image/bin/
chroot /tmp/image /bin/busybox --install -s /bin
tar -C /tmp/image -c . | docker import --change 'CMD ["sh"]' - busybox:local >/dev/null
rm -r /tmp/image
ufw allow 22/tcp >/dev/null
GUEST
  guest -O exit 2>/dev/null
  printf '%s\n' stop 'migrate_set_parameter max-bandwidth 10G' "migrate \"exec:cat >'$STATE.new'\"" quit |
    socat -,ignoreeof "unix-connect:$MACHINE/monitor" >/dev/null
  while is_running; do sleep 0.2; done
  mv "$MACHINE/disk.qcow2" "$STATE.qcow2"
  mv "$STATE.new" "$STATE"
}

start_machine() {
  local STATE=$IMAGE/booted-$ACCELERATOR-$CPUS-$MEMORY
  ! is_running || fail "the machine is already running"
  [ -z "${CLUSTERD_VM_DOCKER:-}" ] || [ -x "$CLUSTERD_VM_DOCKER/dockerd" ] ||
    fail "$CLUSTERD_VM_DOCKER has no dockerd; set CLUSTERD_VM_DOCKER to the directory of Docker's executables"
  need qemu-system-x86_64:qemu-system-x86 ssh:openssh-client socat:socat
  # Separately, because installing the emulator removes a qemu-utils of another release.
  need qemu-img:qemu-utils
  mkdir -p "$CACHE/vm"
  (
    flock 8
    is_image_current || build_image
    [ -f "$STATE" ] || save_booted_state
    # The SSH connection inherits the descriptor and may outlive this shell.
    flock -u 8
  ) 8>"$CACHE/vm/image.lock"
  launch "$STATE.qcow2" qcow2 -incoming "exec:cat '$STATE'"
  until echo 'info status' | socat - "unix-connect:$MACHINE/monitor" | grep -q 'status: running'; do
    is_running || fail "QEMU could not load $STATE; remove that file"
    echo cont | socat - "unix-connect:$MACHINE/monitor" >/dev/null
    sleep 0.5
  done
  wait_for_guest true
  guest "date -s @$(date +%s)" </dev/null >/dev/null
  [ -z "${CLUSTERD_VM_DOCKER:-}" ] || replace_docker
}

# Installs the executables of CLUSTERD_VM_DOCKER over Debian's, whose systemd units then start them.
replace_docker() {
  local file
  for file in "$CLUSTERD_VM_DOCKER"/*; do copy_in "$file" "/var/tmp/docker/${file##*/}"; done

  guest bash -e <<'GUEST'
docker save --output /run/busybox.tar busybox:local
systemctl stop docker.socket docker containerd
cd /var/tmp/docker
for name in *; do mv "$name" "$(command -v "$name" || echo /usr/bin)"; done

# Docker 29 chooses its default, the containerd image store, only if it finds no data of an earlier release.
rm -r /var/lib/docker /var/lib/containerd
systemctl start docker
docker load --input /run/busybox.tar >/dev/null
docker info --format 'Docker {{.ServerVersion}}: {{.Driver}}, cgroup v{{.CgroupVersion}} with {{.CgroupDriver}}'
GUEST
}

stop_machine() {
  if is_running; then
    kill "$(cat "$MACHINE/pid")"
    while is_running; do sleep 0.2; done
  fi
  rm -rf "$MACHINE"
}

reboot_machine() {
  local boot
  boot=$(guest cat /proc/sys/kernel/random/boot_id </dev/null)
  # Like a user's `reboot`, this goes through logind, which honours delay locks.
  guest systemctl reboot </dev/null || true
  guest -O exit 2>/dev/null || true
  wait_for_guest "! grep -q $boot /proc/sys/kernel/random/boot_id"
}

# copy_in FILE DESTINATION: through a shared directory, because SSH is slow under emulation.
copy_in() {
  local staged
  [ -f "$1" ] || fail "$1 is not a file"
  staged=$(mktemp -p "$MACHINE/share")
  # strip would also rewrite a .deb, which is an ar archive.
  if cmp --silent --bytes 4 "$1" <(printf '\177ELF'); then strip -o "$staged" "$1"; else cp "$1" "$staged"; fi
  guest "mountpoint -q /share || mount -t 9p -o ro,trans=virtio,msize=512000 share /share
    install -D -m $(stat -L -c %a "$1") /share/${staged##*/} ${2@Q}" </dev/null
  rm "$staged"
}

# load_image FILE: loads a `docker save` archive.
load_image() {
  copy_in "$1" /var/tmp/image.tar
  guest 'docker load -i /var/tmp/image.tar && rm /var/tmp/image.tar'
}

print_kubeconfig() {
  guest cat /etc/clusterd/kubeconfig.yaml </dev/null |
    sed -E "s|https://[0-9.]+:6443|https://127.0.0.1:$(($(cat "$MACHINE/port") + 1))|"
}
