# What the guides' reader has outside the cluster, and the functions that the pages' test comments call.
# Sourced, never run.
# shellcheck shell=bash disable=SC2034 # pages.sh and the pages read the variables

SUITE=$ROOT/tests/suites/guides-test
# The dev cluster's client, which runs the services.
OUTSIDE=10.97.0.254
# Where the names of the sites lead.
INGRESS=198.51.100.1
TEST_CA=https://acme.example.com:14000/dir
SERVICES=()

# The blocks use the default paths in /etc, and none of the caller's CAs, proxies or keys.
for variable in CLUSTERD_CONFIG CLUSTERD_WRITE_KUBECONFIG KUBECONFIG \
  $(compgen -e | grep -Ei '^(AWS|RESTIC|SSL_CERT)_|_(proxy|CA_BUNDLE)$'); do
  BLOCK_ENVIRONMENT+=(--unset "$variable")
done

# serve NAME COMMAND...: not through `cluster client`, whose process is not the command's.
serve() {
  nsenter --target "$(<"$CLUSTER_DIR/client.pid")" --net -- "${@:2}" >"$WORK/$1.log" 2>&1 &
  SERVICES+=($!)
}

stop_services() { kill "${SERVICES[@]}"; }

call_service() {
  cluster client curl -fs --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused --cacert "$WORK/ca.crt" "$@"
}

make_certificate() {
  local request=(openssl req -x509 -newkey rsa:2048 -nodes)
  "${request[@]}" -subj /CN=ca -keyout "$WORK/ca.key" -out "$WORK/ca.crt"
  "${request[@]}" -subj /CN=services -keyout "$WORK/tls.key" -out "$WORK/tls.crt" \
    -CA "$WORK/ca.crt" -CAkey "$WORK/ca.key" \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:*.example.com,IP:$OUTSIDE"
}

start_services() {
  make_certificate 2>/dev/null || fail "cannot make a certificate: this needs OpenSSL 3"
  cat >"$WORK/pebble.json" <<JSON
{"pebble": {"listenAddress": "$OUTSIDE:14000", "managementListenAddress": "$OUTSIDE:15000",
  "certificate": "$WORK/tls.crt", "privateKey": "$WORK/tls.key", "httpPort": 80, "tlsPort": 443}}
JSON

  at_exit stop_services
  serve s3 env S3_IGNORE_SUBDOMAIN_BUCKETNAME=true \
    moto_server --host $OUTSIDE --port 9000 --ssl-cert "$WORK/tls.crt" --ssl-key "$WORK/tls.key"
  serve chat python3 "$SUITE/chat.py" $OUTSIDE "$WORK"/tls.{crt,key}
  serve dns pebble-challtestsrv -defaultIPv4 $INGRESS -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 ''
  serve acme env PEBBLE_VA_NOSLEEP=1 pebble -config "$WORK/pebble.json" -dnsserver 127.0.0.1:8053

  call_service -X PUT "https://$OUTSIDE:9000/backups" >/dev/null || fail "no S3: $(<"$WORK/s3.log")"
  call_service "https://$OUTSIDE:15000/roots/0" >"$WORK/acme.crt" || fail "no ACME: $(<"$WORK/acme.log")"
  install -D "$SUITE/install.sh" "$WORK/home/release/install.sh"
}

# furnish HOST: gives it the images, and an /etc of its own that knows the services.
furnish() {
  local etc=$CLUSTER_DIR/hosts/$1/etc
  mkdir -p "$etc"/{clusterd,ssl/certs} "$etc.work"
  cat "$WORK"/{ca,acme}.crt >"$etc/ssl/certs/ca-certificates.crt"
  echo "nameserver $OUTSIDE" >"$etc/resolv.conf"
  printf '%s\n' "127.0.0.1 localhost" "$INGRESS "{shop,guestbook,dashboard}.example.com \
    "$OUTSIDE "{acme,chat,ping,s3}.example.com >"$etc/hosts"

  on "$1" mount -t overlay -o "lowerdir=/etc,upperdir=$etc,workdir=$etc.work" overlay /etc
  # This machine may have a cluster of its own.
  on "$1" mount -t tmpfs -o mode=755 tmpfs /etc/clusterd

  load_images "$1"
  on "$1" docker build --quiet --network none --tag nginx:1.28 "$SUITE"
  [ -z "${PYTHON_IMAGE:-}" ] || on "$1" docker import "$PYTHON_IMAGE" python:3.13-slim
}

# add_hosts HOST...: they must have the next numbers.
add_hosts() {
  local host
  for host in "$@"; do
    cluster add --bare
    furnish "$host"
  done
}

power_off() {
  local host
  for host in "$@"; do cluster power-off "$host"; done
}

# The same program with another checksum.
make_new_release() {
  local name
  name=clusterd-$("$CLUSTERD_BIN" --version | cut -d' ' -f2)-linux-$(dpkg --print-architecture)
  mkdir -p "$WORK/$name" "$WORK/home/new-release"
  strip -o "$WORK/$name/clusterd" "$CLUSTERD_BIN"
  echo >>"$WORK/$name/clusterd"

  tar -C "$WORK" -c "$name" | gzip --fast >"$WORK/home/new-release/$name.tar.gz"
  (cd "$WORK/home/new-release" && sha256sum "$name.tar.gz" >SHA256SUMS)
}

ask() { as_reader "$DEFAULT_HOST" clusterd "$@"; }
# printed REGEX: its first match in the output of the page's blocks so far.
printed() { cat "${BLOCK%/*}"/*.log | grep -Po -- "$1" | sed -n 1p; }

# await COMMAND...
await() {
  local deadline=$((SECONDS + RETRY_SECONDS))
  until "$@"; do
    ((SECONDS < deadline)) || fail "timed out: $*"
    sleep 2
  done
}

# from HOST: runs the next block there. A host without a server is the reader's laptop or CI runner.
from() { DEFAULT_HOST=$1; }

# What the reader does in the provider's console.
open_api_port() {
  nsenter --target "$(<"$CLUSTER_DIR/switch.pid")" --net -- nft add rule ip provider firewall tcp dport 6443 accept
}

# Makes `docker compose` work in the blocks.
need_compose() {
  need_conda docker-compose docker-compose || not_run "install micromamba, or put docker-compose on PATH"
  mkdir -p "$WORK/docker/cli-plugins"
  ln -s "$(command -v docker-compose)" "$WORK/docker/cli-plugins/"
  BLOCK_ENVIRONMENT+=("DOCKER_CONFIG=$WORK/docker")
}

# start_earlier_setup KIND: what runs on the reader's server before a guide to moving in.
start_earlier_setup() {
  cp -r "$SUITE/$1" "$WORK/home/shop"
  # The stand-in for Traefik only has to hold the ports.
  on host1 docker import --change 'ENTRYPOINT ["sh", "-c", "exec httpd -f"]' "$BASE" traefik:v3
  as_reader host1 env --chdir shop sh -e start.sh
}

chat_has() { grep -q -- "$1" "$WORK/chat.log"; }

standby_is_newer_than() {
  local time
  time=$(ask ctl get -n shop pvc/data-database-0 -o json |
    jq '.status.conditions[] | select(.type == "StandbyReady" and .status == "True").lastProbeTime | fromdate')
  ((${time:-0} > $1))
}

# A failover may lose what the standby has not got yet.
await_standby() { await standby_is_newer_than "$EPOCHSECONDS"; }

# Instead of waiting for the schedules.
save_everything() {
  ask ctl volume backup data-database-0 -n shop
  ask snapshot save
}

# has_shared_settings HOST: whether a master that has joined has got both kinds.
has_shared_settings() { on "$1" ls /etc/clusterd/config.yaml.d/shared-{acme,backup}.yaml &>/dev/null; }
