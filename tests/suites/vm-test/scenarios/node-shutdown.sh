# A pod that needs 40 s to stop gets them at a reboot, and the sample answers afterwards.
# shellcheck shell=bash

scenario() {
  install_server
  deploy_sample
  create_pod slow 'trap "sleep 40; echo finished >>/out/log; exit" TERM; echo started >>/out/log; sleep 100000 & wait' \
    'terminationGracePeriodSeconds: 90, volumes: [{name: out, hostPath: {path: /srv/slow, type: DirectoryOrCreate}}]' \
    'volumeMounts: [{name: out, mountPath: /out}]'
  eventually "the slow pod runs" grep started /srv/slow/log
}

has_started_twice() { [ "$(grep -c started /srv/slow/log)" -ge 2 ]; }

after_reboot() {
  expect "the pod finished its 40 s" "$(head -2 /srv/slow/log | xargs)" 'started finished'
  eventually "the sample answers" sample_answers
  eventually "DNS answers" pod_reaches_sample_by_name
  eventually "the slow pod runs again" has_started_twice
  ctl delete pod slow --grace-period=1 >/dev/null
}
