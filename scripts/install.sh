#!/bin/sh
# Installs clusterd from a release, and starts a server or joins an agent. Run it with --help for its usage.
#
# Nothing on the host changes until the download is verified. All work is in functions, and the call is in
# braces on the last line, so that a copy of this script that is cut short does nothing either.
set -eu

# scripts/package fills these in for the copy in a release.
DEFAULT_SOURCE=''
DEFAULT_PUBLIC_KEY=''

# Where `clusterd install` copies an executable that is not from a package.
UNPACKAGED_EXECUTABLE=/usr/local/bin/clusterd

usage() {
  cat <<'TEXT'
Usage: install.sh [OPTION...] server [FLAG...]
       install.sh [OPTION...] agent --join URL --token-file FILE [FLAG...]

Verifies a release, installs it, installs Docker and restic if they are missing, and runs
`clusterd install` with the role and the flags. Run it again with a newer release to upgrade.

  --from URL|DIRECTORY   the release's files (or set CLUSTERD_RELEASE_URL)
  --public-key KEY       the minisign key that signed them (or set CLUSTERD_PUBLIC_KEY)
  --unsigned             check only the checksums, as for a release that you built yourself
  --format deb|rpm|tar   default: that of this host's package manager, or else tar

sudo drops variables unless you name them: sudo --preserve-env=HTTPS_PROXY,NO_PROXY sh install.sh ...
TEXT
}

step() { printf '==> %s\n' "$*" >&2; }
fail() { printf 'error: %s\n' "$*" >&2 && exit 1; }
refuse() { fail "$*; nothing was installed"; }
has() { command -v "$1" >/dev/null 2>&1; }

check_host() {
  [ "$(uname -s)" = Linux ] || refuse "clusterd runs only on Linux"
  case $(uname -m) in
    x86_64) CPU=x86_64 ARCHITECTURE=amd64 ;;
    aarch64 | arm64) CPU=aarch64 ARCHITECTURE=arm64 ;;
    *) refuse "there are releases for amd64 and arm64, but this host is $(uname -m)" ;;
  esac
  # The 32-bit Raspberry Pi OS boots a 64-bit kernel on recent boards.
  [ "$(getconf LONG_BIT 2>/dev/null)" != 32 ] ||
    refuse "this is a 32-bit system on a 64-bit kernel: install the system's 64-bit edition"

  [ "$(id -u)" = 0 ] || refuse "this needs root: run it with sudo"
  systemctl show-environment >/dev/null 2>&1 ||
    refuse "this host does not run systemd: unpack the tarball, and have the init system run \`clusterd server\`"
}

default_format() {
  # A package would leave the older executable in place, ahead of its own on PATH.
  if [ -e "$UNPACKAGED_EXECUTABLE" ]; then
    echo tar
  elif has apt-get && has dpkg; then
    echo deb
  elif has rpm; then
    echo rpm
  else
    echo tar
  fi
}

# download NAME: copies a file of the release into WORK. It is verified and used only there.
download() {
  case $SOURCE in
    http://* | https://*)
      if has curl; then
        # The speed limit ends a transfer that has stalled for a minute.
        curl --fail --silent --show-error --location --retry 3 --connect-timeout 30 --speed-limit 1 \
          --speed-time 60 --output "$WORK/$1" "${SOURCE%/}/$1"
      elif has wget; then
        wget -q -t 3 -T 60 -O "$WORK/$1" "${SOURCE%/}/$1"
      else
        refuse "downloading needs curl or wget"
      fi
      ;;
    *) cp -- "${SOURCE#file://}/$1" "$WORK/$1" ;;
  esac || refuse "cannot get $1 from $SOURCE"
}

# Few hosts have minisign, and installing it would change the host. A minisign signature is Ed25519 over the
# file's BLAKE2b-512 hash. In both the key and the signature, ten bytes name the algorithm and the key.
verify_with_openssl() {
  {
    # The DER prefix of an Ed25519 public key (RFC 8410).
    echo MCowBQYDK2VwAyEA | base64 -d
    echo "$PUBLIC_KEY" | base64 -d | tail -c +11
  } >"$WORK/key.der"
  sed -n 2p "$WORK/SHA256SUMS.minisig" | base64 -d | tail -c +11 >"$WORK/signature"

  openssl dgst -blake2b512 -binary "$WORK/SHA256SUMS" >"$WORK/hash" &&
    openssl pkeyutl -verify -pubin -keyform DER -inkey "$WORK/key.der" -rawin -in "$WORK/hash" \
      -sigfile "$WORK/signature"
}

verify_signature() {
  download SHA256SUMS.minisig

  if has minisign; then
    minisign -V -P "$PUBLIC_KEY" -m "$WORK/SHA256SUMS" >/dev/null 2>&1
  elif openssl pkeyutl -help 2>&1 | grep -q -e -rawin; then
    verify_with_openssl >/dev/null 2>&1
  else
    refuse "checking the signature needs minisign or OpenSSL 3: install one of them"
  fi || refuse "SHA256SUMS is not signed by the key $PUBLIC_KEY: check the key and the release's address"
}

# Sets PACKAGE to the verified file for this host.
download_package() {
  version='[0-9][0-9A-Za-z.+-]*'
  case $FORMAT in
    deb) pattern="clusterd_${version}_$ARCHITECTURE\\.deb" ;;
    rpm) pattern="clusterd-$version\\.$CPU\\.rpm" ;;
    tar) pattern="clusterd-$version-linux-$ARCHITECTURE\\.tar\\.gz" ;;
  esac

  entries=$(grep -E "^[0-9a-f]{64}  $pattern\$" "$WORK/SHA256SUMS") ||
    refuse "SHA256SUMS in $SOURCE lists no $FORMAT file for $ARCHITECTURE"
  [ "$(echo "$entries" | wc -l)" = 1 ] || refuse "SHA256SUMS in $SOURCE lists several releases"
  name=${entries#*  }

  step "Getting $name"
  download "$name"
  PACKAGE=$WORK/$name

  checksum=$(sha256sum <"$PACKAGE")
  [ "${checksum%% *}" = "${entries%% *}" ] || refuse "$name has the wrong checksum: it is damaged or incomplete"
}

# A new host may still be installing its own updates. apt waits for dpkg's locks, but not for those of its lists and
# its downloads, which cloud-init and apt-daily hold in a new server's first minutes.
apt_get() {
  waits=0
  while :; do
    apt_status=0
    {
      problems=$(LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -qq -y -o DPkg::Lock::Timeout=600 "$@" \
        </dev/null 2>&1 >&3 3>&-) || apt_status=$?
    } 3>&1

    if [ "$apt_status" = 0 ] || [ "$waits" = 300 ] ||
      ! echo "$problems" | grep 'Could not get lock' | grep -qv dpkg/lock; then
      [ -z "$problems" ] || printf '%s\n' "$problems" >&2
      return "$apt_status"
    fi

    [ "$waits" != 0 ] || step "Waiting for another program that uses apt"
    waits=$((waits + 1))
    command -p sleep 2
  done
}

# A failure may concern only a source that is not needed, so the installation that follows decides.
update_apt_lists() { apt_get update || step "Going on with the package lists that apt has"; }

# Sets EXECUTABLE. From a tarball, `clusterd install` copies it into place.
install_package() {
  step "Installing ${PACKAGE##*/}"
  EXECUTABLE=/usr/bin/clusterd

  case $FORMAT in
    deb) apt_get -o APT::Sandbox::User=root install --reinstall --no-install-recommends "$PACKAGE" ;;
    # The signature is on SHA256SUMS. RPM 6 would demand another in the package.
    rpm) rpm --upgrade --nosignature --replacepkgs --replacefiles "$PACKAGE" ;;
    tar)
      EXECUTABLE=$WORK/unpacked/clusterd
      mkdir "$WORK/unpacked"
      tar -xzf "$PACKAGE" -C "$WORK/unpacked" --strip-components=1
      "$EXECUTABLE" --version >/dev/null ||
        refuse "the executable does not run here: it needs glibc, and a TMPDIR that is not mounted noexec"
      ;;
  esac || fail "the package manager refused ${PACKAGE##*/} for the reason above; to go back to an older release, use it directly"
}

# needs_docker ROLE FLAG...
needs_docker() {
  for flag in "$@"; do
    case $flag in
      --disable-agent | --disable-agent=true | --docker-host | --docker-host=*) return 1 ;;
    esac
  done
  # An upgrade has no flags.
  ! grep -Eqs '^(disable-agent: *.?true|docker-host:)' /etc/clusterd/config.yaml || return 1
  [ -z "${DOCKER_HOST:-}" ] && ! has dockerd && ! docker version >/dev/null 2>&1
}

# set_environment SERVICE VARIABLE=VALUE
set_environment() {
  drop_ins=/etc/systemd/system/$1.service.d
  mkdir -p "$drop_ins"
  printf '# From the installer of clusterd; safe to delete.\n[Service]\nEnvironment=%s\n' "$2" \
    >"$drop_ins/10-clusterd.conf"

  # Some packages start their service. One may also have no such unit.
  systemctl daemon-reload
  systemctl try-restart "$1" || true
}

# Docker pulls the images, and inherits nothing from this shell. A proxy's address may include a password, and
# every user can read a unit's Environment, so the variables get a private file.
pass_proxy_to_docker() {
  variables=$(env | grep -Ei '^(https?|no)_proxy=.') || return 0
  drop_ins=/etc/systemd/system/docker.service.d
  mkdir -p "$drop_ins"

  (umask 077 && printf '%s\n' "$variables" | sed 's/[\\"]/\\&/g; s/=/="/; s/$/"/' >"$drop_ins/proxy.env")
  printf '# From the installer of clusterd.\n[Service]\nEnvironmentFile=-%s\n' "$drop_ins/proxy.env" \
    >"$drop_ins/10-clusterd-proxy.conf"
}

# Pods then keep running while Docker is upgraded. Docker refuses to start with this setting in a swarm, whose state an
# earlier installation may have left, and also if a flag sets it too, as some RPM packages do.
enable_live_restore() {
  if [ -e /etc/docker/daemon.json ] || [ -e /var/lib/docker/swarm/docker-state.json ] ||
    grep -qs '^[^#]*--live-restore' /etc/sysconfig/docker /etc/default/docker /usr/lib/systemd/system/docker.service; then
    return
  fi

  mkdir -p /etc/docker
  echo '{"live-restore": true}' >/etc/docker/daemon.json
}

# Only from the distribution's own repositories.
install_docker() {
  step "Installing Docker"
  if has containerd; then had_containerd=true; else had_containerd=false; fi
  if has apt-get; then
    # Debian 13 only recommends the client, AppArmor and the CA certificates, and minimal images install no such package.
    update_apt_lists
    apt_get --install-recommends install docker.io
  elif has dnf; then
    # On RHEL, "docker" is Podman. Amazon Linux has Docker Engine under that name.
    if grep -qs '^ID="\?amzn' /etc/os-release; then engine=docker; else engine=moby-engine; fi
    dnf install -y "$engine" </dev/null
  elif has zypper; then
    zypper --non-interactive install docker </dev/null
  else
    false
  fi || fail "cannot install Docker Engine: see https://docs.docker.com/engine/install/, then run this again"

  # Each shim forces a garbage collection every 30 seconds, and spins while a background thread sweeps.
  # Shims inherit this setting, which has them sweep at once. An earlier containerd is not ours to change.
  "$had_containerd" || set_environment containerd GODEBUG=gcstoptheworld=2
  pass_proxy_to_docker
  enable_live_restore
  set_environment docker GOGC=50
  systemctl enable --now docker
}

# Only volume backups need it, and some distributions do not have it.
install_restic() {
  step "Installing restic"
  if has apt-get; then
    apt_get install --no-install-recommends restic ||
      { update_apt_lists && apt_get install --no-install-recommends restic; }
  elif has dnf; then
    dnf install -y restic </dev/null
  elif has zypper; then
    zypper --non-interactive install restic </dev/null
  else
    false
  fi || step "Going on without restic; to back up volumes, install version 0.14 or later"
}

main() {
  PATH=$PATH:/usr/sbin:/sbin
  SOURCE=${CLUSTERD_RELEASE_URL:-$DEFAULT_SOURCE}
  PUBLIC_KEY=${CLUSTERD_PUBLIC_KEY:-$DEFAULT_PUBLIC_KEY}
  UNSIGNED=false
  FORMAT=$(default_format)

  while :; do
    case ${1:-} in
      --from) SOURCE=${2:?--from needs a URL or a directory} && shift ;;
      --public-key) PUBLIC_KEY=${2:?--public-key needs a key} && shift ;;
      --format) FORMAT=${2:?--format needs deb, rpm or tar} && shift ;;
      --unsigned) UNSIGNED=true ;;
      server | agent) break ;;
      -h | --help) usage && exit ;;
      *) printf 'error: expected an option, "server" or "agent", not "%s"\n\n' "${1:-}" >&2 && usage >&2 && exit 2 ;;
    esac
    shift
  done

  case $FORMAT in
    deb | rpm | tar) ;;
    *) refuse "--format takes deb, rpm or tar, not $FORMAT" ;;
  esac
  [ -n "$SOURCE" ] || refuse "say where the release is, with --from URL or --from DIRECTORY"
  [ -n "$PUBLIC_KEY" ] || "$UNSIGNED" || refuse "give the release's key with --public-key, or pass --unsigned"
  check_host

  WORK=$(mktemp -d)
  trap 'rm -rf "$WORK"' EXIT
  trap 'exit 130' HUP INT TERM

  download SHA256SUMS
  "$UNSIGNED" || verify_signature
  download_package

  install_package
  ! needs_docker "$@" || install_docker
  has restic || install_restic
  case $(restic version 2>/dev/null) in
    'restic 0.'[0-9].* | 'restic 0.1'[0-3].*) step "This restic is too old; to back up volumes, install version 0.14 or later" ;;
  esac
  "$EXECUTABLE" install "$@"
}

{ main "$@"; }
