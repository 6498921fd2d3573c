# The cases of tests/it/scripts/mod.rs for scripts/install.sh. Each runs in an empty directory, on a release with a
# real signature. The host's tools are stand-ins that append their arguments to the file `calls`.
# shellcheck shell=bash
set -euo pipefail

INSTALL=$SCRIPTS/install.sh

# stand_in PATH [COMMANDS]
stand_in() {
  printf '#!/bin/sh\n%s\n' "${2:-echo \"${1##*/} \$*\" >>$PWD/calls}" >"$1"
  chmod +x "$1"
}

# A host with only the programs that the installer may count on, and the extra ones that are named.
make_host() {
  local program
  rm -rf host units docker && mkdir host
  for program in base64 cat cp env grep gzip mkdir mktemp rm sed sha256sum tail tar wc "$@"; do
    ln -s "$(command -v "$program")" host/
  done

  stand_in host/id 'echo 0'
  # shellcheck disable=SC2016 # the stand-in expands it
  stand_in host/uname 'if [ "$1" = -s ]; then echo Linux; else echo x86_64; fi'
  stand_in host/systemctl "[ \"\$1\" = show-environment ] || echo \"systemctl \$*\" >>$PWD/calls"
  stand_in host/apt-get
  stand_in host/restic 'echo restic 0.14.0 compiled with go1.19.8'
  : >calls

  # The installer adds the system's sbin directories, which have this machine's dockerd.
  sed "s|:/usr/sbin:/sbin||; s|/etc/systemd/system|$PWD/units|; s|/etc/clusterd|$PWD|; s|/etc/docker|$PWD/docker|" \
    "$INSTALL" >installer
}

make_release() {
  mkdir -p release clusterd-9.0.0-linux-amd64
  stand_in clusterd-9.0.0-linux-amd64/clusterd "[ \"\$1\" = --version ] || printf '<%s>' \"\$@\" >>$PWD/calls"
  tar -czf release/clusterd-9.0.0-linux-amd64.tar.gz clusterd-9.0.0-linux-amd64
  echo 'for another host' >release/clusterd-9.0.0-linux-arm64.tar.gz
  (cd release && sha256sum -- *.tar.gz >SHA256SUMS)

  minisign -G -W -p key.pub -s key.secret >/dev/null
  minisign -S -s key.secret -m release/SHA256SUMS
  KEY=$(tail -1 key.pub)
}

run_installer() { env -i PATH="$PWD/host" TMPDIR="$PWD" https_proxy="${PROXY:-}" /bin/sh installer --format tar "$@"; }

# refused MESSAGE ARGUMENT...: the installer fails with that message, calls nothing and leaves no file.
refused() {
  if run_installer "${@:2}" 2>error; then
    echo "accepted, instead of: $1" >&2
    return 1
  fi
  grep -F -- "$1" error || { cat error >&2 && return 1; }
  [ ! -s calls ]
  [ -z "$(find . -name 'tmp.*')" ]
}

verifies_with_either_program() {
  local verifier
  make_release
  for verifier in minisign openssl; do
    make_host $verifier
    stand_in host/dockerd
    run_installer --from release --public-key "$KEY" agent --join https://master:6443 --node-label 'a=b c'
    [ "$(cat calls)" = '<install><agent><--join><https://master:6443><--node-label><a=b c>' ]
  done
}

installs_docker_only_where_it_is_needed() {
  make_release
  make_host
  run_installer --from "file://$PWD/release" --unsigned server --disable-agent
  [ "$(cat calls)" = '<install><server><--disable-agent>' ]
  [ ! -e units ]

  make_host
  run_installer --from release --unsigned server
  [[ $(cat calls) = *'install docker.io'*'try-restart containerd'*'enable --now docker'$'\n''<install><server>' ]]
  grep -q -- --install-recommends calls
  grep -q '"live-restore": true' docker/daemon.json
  grep -qx Environment=GODEBUG=gcstoptheworld=2 units/containerd.service.d/10-clusterd.conf

  make_host
  stand_in host/containerd
  mkdir docker && echo '{}' >docker/daemon.json
  run_installer --from release --unsigned server
  [ "$(cat docker/daemon.json)" = '{}' ]
  [ "$(ls units)" = docker.service.d ]
  [ "$(ls units/docker.service.d)" = 10-clusterd.conf ]

  make_host
  echo 'disable-agent: true' >config.yaml
  run_installer --from release --unsigned server
  [ "$(cat calls)" = '<install><server>' ]
}

waits_for_apt_and_ignores_a_broken_source() {
  make_release
  make_host
  stand_in host/apt-get "
    if [ -s calls ]; then echo 'E: Failed to fetch'; else echo 'E: Could not get lock'; fi >&2
    echo \"\$*\" >>calls
    case \$* in *update) exit 100 ;; esac"
  run_installer --from release --unsigned server 2>error

  [ "$(grep -c 'update$' calls)" = 2 ]
  grep 'Failed to fetch' error
  [[ $(cat calls) = *'install docker.io'*'<install><server>' ]]
}

waits_while_apt_downloads() {
  make_release
  make_host
  stand_in host/apt-get "
    echo \"\$*\" >>calls
    [ \"\$(grep -c 'docker.io' calls)\" = 1 ] || exit 0
    echo 'E: Could not get lock /var/cache/apt/archives/lock' >&2
    exit 100"
  run_installer --from release --unsigned server

  [ "$(grep -c 'install docker.io$' calls)" = 2 ]
  [[ $(cat calls) = *'<install><server>' ]]
}

gives_its_docker_the_proxy() {
  local file=$PWD/units/docker.service.d/proxy.env
  make_release
  make_host
  PROXY='http://me:a%40="b@127.0.0.1:1' run_installer --from release --unsigned server

  [ "$(cat "$file")" = 'https_proxy="http://me:a%40=\"b@127.0.0.1:1"' ]
  [ "$(stat -c %a "$file")" = 600 ]
  grep -qxF "EnvironmentFile=-$file" units/docker.service.d/10-clusterd-proxy.conf
}

asks_rpm_for_no_second_signature() {
  make_host
  mkdir release
  (cd release && : >clusterd-9.0.0-1.x86_64.rpm && sha256sum -- *.rpm >SHA256SUMS)

  # It fails, so that the installer does not go on to this machine's /usr/bin/clusterd.
  stand_in host/rpm 'echo "rpm $*" >&2; exit 1'
  refused 'rpm --upgrade --nosignature' --from release --unsigned --format rpm server
}

installs_restic_if_it_can() {
  make_release
  make_host
  rm host/restic
  run_installer --from release --unsigned server --disable-agent
  [[ $(cat calls) = 'apt-get '*' restic'$'\n''<install><server><--disable-agent>' ]]

  : >calls
  stand_in host/apt-get 'exit 100'
  run_installer --from release --unsigned server --disable-agent 2>error
  grep 'without restic' error
  [ "$(cat calls)" = '<install><server><--disable-agent>' ]

  stand_in host/restic 'echo restic 0.12.1 compiled with go1.18.1'
  run_installer --from release --unsigned server --disable-agent 2>error
  grep 'restic is too old' error
}

refuses_forged_and_damaged_releases() {
  local verifier tarball=release/clusterd-9.0.0-linux-amd64.tar.gz
  make_release
  minisign -G -W -p other.pub -s other.secret >/dev/null
  cp -r release intact

  for verifier in minisign openssl; do
    make_host $verifier
    refused 'not signed by the key' --from release --public-key "$(tail -1 other.pub)" server
    refused 'not signed by the key' --from release --public-key nonsense server

    truncate --size 100 $tarball
    refused 'wrong checksum' --from release --public-key "$KEY" server
    refused 'wrong checksum' --from release --unsigned server

    (cd release && sha256sum -- *.tar.gz >SHA256SUMS)
    refused 'not signed by the key' --from release --public-key "$KEY" server
    : >release/SHA256SUMS.minisig
    refused 'not signed by the key' --from release --public-key "$KEY" server
    rm release/SHA256SUMS.minisig
    refused 'cannot get SHA256SUMS.minisig' --from release --public-key "$KEY" server
    cp intact/* release/
  done

  make_host
  refused 'needs minisign or OpenSSL 3' --from release --public-key "$KEY" server
  refused 'or pass --unsigned' --from release server
  refused 'say where the release is' --unsigned server
  refused 'lists no deb file for amd64' --from release --unsigned --format deb server

  stand_in host/getconf 'echo 32'
  refused '64-bit edition' --from release --unsigned server
}

# Serves the release, and under /cut/ closes the connection halfway through the tarball.
SERVER='
import http.server, pathlib
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = pathlib.Path("release", self.path.rpartition("/")[2]).read_bytes()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        is_cut = self.path.startswith("/cut/") and self.path.endswith(".gz")
        self.wfile.write(body[:len(body) // 2] if is_cut else body)
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
'

downloads_and_refuses_a_cut_download() {
  local port
  make_release
  make_host curl minisign
  stand_in host/dockerd

  coproc WEB { exec python3 -c "$SERVER" 2>/dev/null; }
  trap 'kill "$WEB_PID"' EXIT
  read -r port <&"${WEB[0]}"

  refused 'cannot get clusterd-9.0.0' --from "http://127.0.0.1:$port/cut/" --public-key "$KEY" server
  run_installer --from "http://127.0.0.1:$port/" --public-key "$KEY" server
  [ "$(cat calls)" = '<install><server>' ]
}

a_cut_installer_does_nothing() {
  local size length
  make_release
  make_host
  mv installer whole
  size=$(wc -c <whole)

  # Every cut in the last lines, which hold the call, and a sample of the others.
  for length in $(seq 1 211 "$size") $(seq $((size - 60)) $((size - 2))); do
    head -c "$length" whole >installer
    run_installer --from release --unsigned server >/dev/null 2>&1 || true
    [ ! -s calls ]
  done
}
