# Fits a build to this machine's memory and disk. Sourced, never run.
# shellcheck shell=bash

# cgroup_megabytes MOUNT PATH LIMIT_FILE USAGE_KEY: prints what is left under the limit of a cgroup, and under
# that of each ancestor. The page cache counts as free, because the kernel reclaims it.
cgroup_megabytes() {
  local directory=$1${2%/} limit
  while [[ $directory = "$1"* ]]; do
    # No limit is "max" in cgroup v2, and a number of 19 digits in v1.
    if limit=$(grep -xE '[0-9]{1,15}' "$directory/$3" 2>/dev/null); then
      awk -v limit="$limit" -v key="$4" '$1 == key { print int((limit - $2) / 1048576) }' "$directory/memory.stat"
    fi
    directory=${directory%/*}
  done
}

# Prints the memory that this process can get. Tests simulate a machine in the directory FAKE_MACHINE.
available_megabytes() {
  local proc=${FAKE_MACHINE:-}/proc cgroups=${FAKE_MACHINE:-}/sys/fs/cgroup
  {
    awk '/^MemAvailable:/ { print int($2 / 1024) }' "$proc/meminfo"
    cgroup_megabytes "$cgroups" "$(sed -n 's/^0:://p' "$proc/self/cgroup")" memory.max anon
    cgroup_megabytes "$cgroups/memory" "$(sed -n 's/^[0-9]*:memory://p' "$proc/self/cgroup")" \
      memory.limit_in_bytes total_rss
  } | sort -n | sed -n 1p
}

# jobs_that_fit MEGABYTES: prints how many compilers of that size can run at once, which may be none.
jobs_that_fit() {
  local cores=${CARGO_BUILD_JOBS:-}
  local fitting=$(($(available_megabytes) / $1))
  [[ $cores =~ ^[1-9][0-9]*$ ]] || cores=$(nproc)
  echo $((fitting < cores ? fitting : cores))
}

gigabytes() { echo "$(($1 / 1024)).$(($1 % 1024 * 10 / 1024)) GB"; }

# shortages MEMORY_MEGABYTES DISK_MEGABYTES: prints a line for each of the two that this machine lacks.
shortages() {
  local memory disk
  memory=$(available_megabytes)
  if [ "$memory" -lt "$1" ]; then
    echo "this build needs $(gigabytes "$1") of memory, but $(gigabytes "$memory") are available:" \
      "close other programs, or raise the limit of the container or virtual machine"
  fi

  mkdir -p "$CARGO_TARGET_DIR"
  disk=$(($(df --output=avail --block-size=1M "$CARGO_TARGET_DIR" | tail -1)))
  if [ "$disk" -lt "$2" ]; then
    echo "this build needs $(gigabytes "$2") of disk in $CARGO_TARGET_DIR, but $(gigabytes "$disk") are free:" \
      "make room, or set XDG_CACHE_HOME to a directory on another disk"
  fi
}

# need_resources MEMORY_MEGABYTES DISK_MEGABYTES RESULT_PATTERN: fails before a first build that cannot fit.
# If its result exists, there may be little or nothing to compile, so a shortage is only a warning.
need_resources() {
  local lacking
  lacking=$(shortages "$1" "$2")
  [ -n "$lacking" ] || return 0

  if [ "${BUILD_ANYWAY:-}" = 1 ] || compgen -G "$3" >/dev/null; then
    warn "$lacking"
  else
    fail "$lacking"$'\n'"Set BUILD_ANYWAY=1 to try all the same, for example with swap."
  fi
}
