# Tells the user of scripts/up which stage the build is in, and about how long it will take. Sourced, never run.
#
# The estimate starts from the times of a reference machine, scaled by a short compiler run on this one. The
# time that each stage really takes then corrects the scale.
# shellcheck shell=bash

STAGES=(RocksDB "the dependencies" clusterd)
PROGRESS_INTERVAL=60

# Seconds on the reference machine for each stage: work that uses one core, and work that cores share.
SERIAL_SECONDS=(15 30 300)
SHARED_SECONDS=(100 700 100)
RELEASE_SHARED_SECONDS=(400 1340 1140)
# The number of cores that each stage can keep busy.
USEFUL_CORES=(6 16 16)
# The time of compiler_milliseconds on the reference machine.
REFERENCE_MILLISECONDS=1000

compiler_milliseconds() {
  local began=${EPOCHREALTIME/[.,]/}
  c++ -std=c++17 -O2 -x c++ -S -o /dev/null - <<<'#include <map>
    #include <regex>
    std::map<std::string, std::string> copy(std::map<std::string, std::string>& map) { return map; }'
  echo $(((${EPOCHREALTIME/[.,]/} - began) / 1000))
}

# reference_seconds STAGE: prints the stage's time with this machine's cores at the reference speed.
reference_seconds() {
  local cores=${CARGO_BUILD_JOBS:-$(nproc)} shared=${SHARED_SECONDS[$1]}
  [ "$cores" -le "${USEFUL_CORES[$1]}" ] || cores=${USEFUL_CORES[$1]}
  [ "$PROFILE" = dev ] || shared=${RELEASE_SHARED_SECONDS[$1]}
  echo $((SERIAL_SECONDS[$1] + shared / cores))
}

# minutes_left STAGE SECONDS_IN_STAGE PERCENT: PERCENT is this machine's time relative to the reference.
minutes_left() {
  local stage=$1 elapsed=$2 percent=$3 reference left later
  reference=$(reference_seconds "$stage")

  # A stage that is overdue shows that the machine is slower than assumed. Expect it to be nine tenths done.
  if [ $((elapsed * 1000)) -gt $((reference * percent * 9)) ]; then
    percent=$((elapsed * 1000 / (reference * 9)))
  fi

  left=$((reference * percent / 100 - elapsed))
  for ((later = stage + 1; later < ${#STAGES[@]}; later++)); do
    left=$((left + $(reference_seconds $later) * percent / 100))
  done
  echo $(((left + 59) / 60))
}

# current_stage STARTED: Cargo does not announce the last stage, but rustc starts it by writing a .d file.
current_stage() {
  local output
  output=$(profile_directory "$PROFILE")
  if [ ! -f "$(rocksdb_directory "$PROFILE")/librocksdb.a" ]; then
    echo 0
  elif [ -f "$output/libclusterd.rlib" ] ||
    [ -n "$(find "$output/deps" -name 'clusterd-*.d' -newermt "@$1" 2>/dev/null)" ]; then
    echo 2
  else
    echo 1
  fi
}

# report_progress PERCENT
report_progress() {
  local percent=$1 started=$EPOCHSECONDS next_report=0 stage stage_started now_in measured
  stage=$(current_stage "$started")
  stage_started=$started

  # The first wait keeps a build with nothing to do silent.
  while sleep 3 && kill -0 $$ 2>/dev/null; do
    now_in=$(current_stage "$started")
    if [ "$now_in" != "$stage" ]; then
      # A stage that took far less than expected was mostly cached, and says nothing about the machine.
      measured=$(((EPOCHSECONDS - stage_started) * 100 / $(reference_seconds "$stage")))
      [ $((measured * 2)) -lt "$percent" ] || percent=$measured
      stage=$now_in
      stage_started=$EPOCHSECONDS
      next_report=0
    fi

    if [ "$EPOCHSECONDS" -ge "$next_report" ]; then
      step "Stage $((stage + 1)) of ${#STAGES[@]}, ${STAGES[$stage]}: $(((EPOCHSECONDS - started) / 60)) min so far," \
        "about $(minutes_left "$stage" $((EPOCHSECONDS - stage_started)) "$percent") min left in all"
      next_report=$((EPOCHSECONDS + PROGRESS_INTERVAL))
    fi
  done
}

# The reporter also ends by itself when the script has gone.
start_progress() {
  # Before the build, which would slow the compiler run down.
  local percent=$(($(compiler_milliseconds) * 100 / REFERENCE_MILLISECONDS))
  report_progress $percent &
  REPORTER=$!
}

stop_progress() { kill "$REPORTER" 2>/dev/null || true; }
