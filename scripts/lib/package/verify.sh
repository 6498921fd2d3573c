# Checks an executable before scripts/package packages it. Sourced, never run.
# shellcheck shell=bash

# copy_executable ARCHITECTURE: strips EXECUTABLE into TREE, and sets RUN to the command that runs the copy.
copy_executable() {
  local prefix=${CPU[$1]}-linux-gnu libraries
  RUN=("$TREE/clusterd")

  if [ -n "$SYSROOT" ]; then
    # Through the loader and libraries of the oldest glibc, which shows that they are enough.
    libraries=$SYSROOT/lib64:$(dirname "$("$TOOLS-cc" -print-file-name=libgcc_s.so.1)")
    RUN=("$SYSROOT/lib64/ld-$OLDEST_GLIBC.so" --library-path "$libraries" "${RUN[@]}")
  fi
  if ! is_native "$1"; then
    need "qemu-${CPU[$1]}:qemu-user"
    [ -n "$SYSROOT" ] || need "$prefix-g++:g++-${prefix//_/-}"
    RUN=("$(command -v "qemu-${CPU[$1]}")" -L "${SYSROOT:-/usr/$prefix}" "${RUN[@]}")
  fi

  "${TOOLS:-$prefix}-strip" -o "$TREE/clusterd" "$EXECUTABLE"
}

# newest_symbol_version PREFIX: the newest version of a library's symbols that the executable needs.
newest_symbol_version() {
  readelf --version-info "$TREE/clusterd" | sed -n "s/.*Name: $1_\([0-9.]*\) .*/\1/p" | sort -V | tail -1
}

check_libraries() {
  local glibc
  glibc=$(newest_symbol_version GLIBC)
  step "The executable needs glibc $glibc"
  [ -n "$SYSROOT$TAG" ] || return 0

  printf '%s\n' "$glibc" "$OLDEST_GLIBC" | sort -VC || fail "a release must run on glibc $OLDEST_GLIBC"
  [ -z "$(newest_symbol_version GLIBCXX)" ] || fail "a release must not need the system's libstdc++"
  [[ $(readelf --dynamic "$TREE/clusterd") != *PATH\)* ]] || fail "a release must not have a library search path"
}

read_version() {
  local pattern='^clusterd ([0-9][0-9A-Za-z.+-]*)( \(([0-9A-Za-z-]+)\))?'
  [[ $("${RUN[@]}" --version) =~ $pattern ]] || fail "$EXECUTABLE is not clusterd"
  VERSION=${BASH_REMATCH[1]}
  COMMIT=${BASH_REMATCH[3]:-unknown}

  if [ -n "$TAG" ] && [ "v$VERSION $COMMIT" != "$TAG ${CLUSTERD_COMMIT:0:7}" ]; then
    fail "the executable is $VERSION ($COMMIT), and not $TAG from this commit"
  fi
}

check_optimization() {
  ! is_optimized "${RUN[@]}" || return 0
  [ -z "$TAG" ] || fail "a release must be optimized, but $EXECUTABLE is a development build"
  warn "$EXECUTABLE is a development build: use its packages only for tests"
}

# Starts a control plane on loopback, writes an object and reads it back: TLS, the store and the allocator.
verify_executable() (
  local dir=$WORK/verify port server deadline=$((SECONDS + 300))
  rm -rf "$dir" && mkdir "$dir" && : >"$dir/config.yaml"
  port=$(shuf -i 20000-29999 -n 1)
  env -i "${RUN[@]}" server --config "$dir/config.yaml" --data-dir "$dir/data" --write-kubeconfig "$dir/kubeconfig" \
    --disable-agent --node-name verify --bind-address 127.0.0.1 --node-ip 127.0.0.1 --https-port "$port" 2>"$dir/log" &
  server=$!
  trap 'kill "$server" 2>/dev/null; wait' EXIT
  ctl() { "${RUN[@]}" ctl --kubeconfig "$dir/kubeconfig" "$@"; }
  until ctl get --raw /readyz >/dev/null 2>&1; do
    if ! kill -0 "$server" 2>/dev/null || [ $SECONDS -gt $deadline ]; then
      fail "the executable's server did not become ready: $(tail "$dir/log")"
    fi
    sleep 0.5
  done
  ctl create configmap verify --from-literal=key=value >/dev/null
  [ "$(ctl get configmap verify -o 'jsonpath={.data.key}')" = value ] || fail "the executable's server lost a write"
)
