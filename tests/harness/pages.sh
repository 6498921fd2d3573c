# Runs the commands of a page of the manual on the hosts of a dev cluster. Sourced, never run.
#
# Every `sh` block must succeed. A `text` block after it is its standard output. A block runs on DEFAULT_HOST, or
# on each host that its first line names, as in `# On host2 and host3`. All hosts share one working directory.
#
# A line `<!-- test: SHELL -->`, which readers do not see, runs here before the next block. It can call the
# suite's functions, and `skip`, `retry`, `fails`, `compare`, `ignore` and `replace` below.
# shellcheck shell=bash disable=SC2153 # suite.sh sets ROOT
# shellcheck source=tests/harness/base-image.sh
. "$ROOT/tests/harness/base-image.sh"

BLOCK_SECONDS=600
RETRY_SECONDS=240
DEFAULT_HOST=host1
# Arguments of `env`, for the blocks.
BLOCK_ENVIRONMENT=()
SKIPPED=()

# The hosts' Docker has no bridge, without which BuildKit refuses a RUN step. Docker uses BuildKit if buildx is installed.
export DOCKER_BUILDKIT=0

# skip REASON
skip() { SKIP_REASON=$1; }
# For a block where the page tells the reader to wait.
retry() { DEADLINE=$((SECONDS + RETRY_SECONDS)); }
# The block exits with 1.
fails() { EXPECTED_STATUS=1; }
# compare REGEX: only the set of its matches must be the same, in standard output and error together.
compare() { STABLE=$1; }
# ignore REGEX: `compare` does not look at the lines that match, because they depend on timing.
ignore() { IGNORED=$1; }
# replace REGEX TEXT: for what the reader fills in.
replace() { sed -Ei "s|$1|${2:?nothing to put in place of $1}|g" "$BLOCK.sh"; }

# load_images HOST: stand-ins for the pages' images from Docker Hub, made of Debian's programs.
load_images() {
  on "$1" docker import "$BASE" busybox:musl
  on "$1" docker build --quiet --network none --tag postgres:17 "$ROOT/tests/harness/postgres"
}

# split_page PAGE DIRECTORY: writes LINE.sh, LINE.test and LINE.text for the block at each line.
split_page() {
  mkdir -p "$2"
  awk -v directory="$2" '
    /^```$/ { file = ""; next }
    file { print > file; next }
    sub(/^<!-- test: /, "") { sub(/ -->$/, ""); test = test $0 "\n" }
    /^```sh$/ {
      block = sprintf("%s/%04d", directory, NR)
      printf "%s", test > (block ".test")
      test = ""
      file = block ".sh"
    }
    /^```text$/ { file = block ".text" }
    /^ +```sh$/ || /^```(bash|console|shell)$/ { missed = 1 }
    END { exit missed || test || !block }
  ' "$1" || fail "$1 needs unindented sh blocks, and one after each test comment"
}

# as_reader HOST COMMAND...
as_reader() {
  mkdir -p "$WORK/home"
  on "$1" env --chdir "$WORK/home" "${BLOCK_ENVIRONMENT[@]}" HOME="$WORK/home" no_proxy='*' \
    timeout $BLOCK_SECONDS "${@:2}" </dev/null
}

stable_parts() { cat "$@" | grep -Ev -- "$IGNORED" | tr -s ' ' | grep -Eo -- "$STABLE" | sort -u; }

# try_block HOST: prints the output, and how it differs from the page's.
try_block() {
  local status=0
  as_reader "$1" bash -e -o pipefail "$BLOCK.sh" >"$BLOCK.out" 2>"$BLOCK.err" || status=$?
  cat "$BLOCK".{err,out}
  [ $status = "$EXPECTED_STATUS" ] || { echo "exit status $status" && return 1; }

  if [ -n "$STABLE" ]; then
    diff <(stable_parts "$BLOCK.text" || echo "the page has no $STABLE") <(stable_parts "$BLOCK".{err,out})
  elif [ -e "$BLOCK.text" ]; then
    diff --ignore-trailing-space "$BLOCK".{text,out}
  fi
}

# run_block BLOCK PLACE: BLOCK is the path of its files, without the extension.
run_block() {
  local BLOCK=$1 SKIP_REASON='' DEADLINE=0 EXPECTED_STATUS=0 STABLE='' IGNORED='^$' hosts host
  # A test comment can change it for one block.
  local DEFAULT_HOST=$DEFAULT_HOST
  # shellcheck source=/dev/null
  . "$BLOCK.test"
  if [ -n "$SKIP_REASON" ]; then
    SKIPPED+=("$2: $SKIP_REASON")
    return
  fi

  hosts=$(sed -n '1{/^# On /p}' "$BLOCK.sh" | grep -Eo 'host[0-9]+') || hosts=$DEFAULT_HOST
  for host in $hosts; do
    step "$2 on $host: $(grep -v -m1 '^#' "$BLOCK.sh")"
    until try_block "$host" >"$BLOCK.log"; do
      ((SECONDS < DEADLINE)) || { cat "$BLOCK.log" && fail "$2 does not do what the page says"; }
      sleep 2
    done
    cat "$BLOCK.log"
  done
}

# run_page PATH: relative to the repository.
run_page() {
  local script
  split_page "$ROOT/$1" "$WORK/$1"
  for script in "$WORK/$1"/*.sh; do
    run_block "${script%.sh}" "$1:$((10#$(basename "$script" .sh)))"
  done
}

# These blocks can never run here, so they do not make scripts/verify report the suite as run in part.
print_skipped() {
  local block
  for block in "${SKIPPED[@]}"; do step "Skipped $block"; done
}
