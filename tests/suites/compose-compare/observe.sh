# The functions with which the steps of a scenario observe their project. Sourced, never run.
# shellcheck shell=bash

if [ "$SIDE" = compose ]; then
  PROJECT_LABEL=com.docker.compose.project SERVICE_LABEL=com.docker.compose.service
else
  PROJECT_LABEL=io.kubernetes.pod.namespace SERVICE_LABEL=io.kubernetes.container.name
fi

# Prints the service and the ID of each running container, apart from the sandboxes of pods.
containers() {
  docker ps --filter "label=$PROJECT_LABEL=$PROJECT" --format "{{.Label \"$SERVICE_LABEL\"}} {{.ID}}" |
    awk 'NF == 2 && $1 != "POD"' | sort
}

# Prints the service of each running container on one line, or `nothing`.
running() { containers | cut -d' ' -f1 | xargs | sed 's/^$/nothing/'; }

start_times() {
  local service id
  containers | while read -r service id; do
    echo "$service $(docker inspect --format '{{.State.StartedAt}}' "$id")"
  done | sort
}

# `restarted` prints the services that have started a container since `remember`, or `nothing`.
remember() { start_times >"$FOLDER.remembered"; }
restarted() { start_times | comm -13 "$FOLDER.remembered" - | cut -d' ' -f1 | xargs | sed 's/^$/nothing/'; }

# Prints each service with the state that `ps` shows: running, unhealthy or stopped.
states() {
  if [ "$SIDE" = compose ]; then
    compose ps --all --format '{{.Service}} {{.Status}}'
  else
    compose ps | tail -n +2 | tr -s ' ' | cut -d' ' -f2,6-
  fi | awk '{ state = $0 }
    $2 ~ /^(Up|Running)/ { state = $1 " running" }
    $2 ~ /^(Exited|Stopped|Completed)/ { state = $1 " stopped" }
    /[Uu]nhealthy/ { state = $1 " unhealthy" }
    { print state }' | sort
}

# logs [ARGUMENT...]: prints the logs without the name before each line.
logs() { compose logs "$@" | sed 's/^[^|]*| //'; }

# Prints what the containers have noted in /out since the last call.
events() {
  local seen
  seen=$(cat "$FOLDER.seen" 2>/dev/null || echo 0)
  tail -n "+$((seen + 1))" out/events
  wc -l <out/events >"$FOLDER.seen"
}

# page [ADDRESS:]PORT
page() {
  [[ $1 = *:* ]] || set -- "127.0.0.1:$1"
  curl --fail --silent --show-error --max-time 5 "http://$1/"
}

# at_terminal COMMAND: runs it with a terminal, at which it types its own standard input.
at_terminal() { script --quiet --return --command "$1" /dev/null | tr -d '\r'; }

# await COMMAND...: repeats it until it succeeds. The step's time limit ends the wait.
await() { until "$@" >/dev/null 2>&1; do sleep 0.5; done; }
