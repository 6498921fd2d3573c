# The built-in alerts. Names that kube-prometheus also has mean the same, so that routes and runbooks apply.
#
# Apart from TargetDown, these rules cannot read the series that a namespace's pods and rules write.
#
# A process that restarts has no series of a job or check until that runs again. `keep_firing_for`, or a `last_over_time`
# shorter than `for`, bridges the gap, so that a reload resolves no alert.
groups:
- name: clusterd
  rules:
  # A stack's service that fails after 10 seconds or more is restarted at once, without a CrashLoopBackOff.
  - alert: KubePodCrashLooping
    expr: >-
      (max by (namespace, pod, container)
      (max_over_time(kube_pod_container_status_waiting_reason{reason="CrashLoopBackOff"}[5m])) >= 1
      and on (namespace, pod, container) kube_pod_container_status_restarts_total >= 3
      or max by (namespace, pod, container) (kube_pod_container_status_last_terminated_exitcode != 0)
      and on (namespace, pod, container) kube_pod_container_status_unrequested_restarts >= 3
      and on (namespace, pod, container) changes(kube_pod_container_status_restarts_total[15m]) >= 3
      and on (namespace, pod, container) changes(kube_pod_container_status_restarts_total[5m]) > 0)
      unless on (namespace, pod) kube_pod_container_status_waiting_reason{reason="Stopped"}
    labels: {severity: warning}
    annotations:
      summary: A container keeps exiting.
      description: >-
        Container {{ $labels.container }} of pod {{ $labels.namespace }}/{{ $labels.pod }} keeps exiting.
        See why with: clusterd ctl logs -n {{ $labels.namespace }} {{ $labels.pod }} -c {{ $labels.container }} --previous
  - alert: KubeContainerWaiting
    expr: >-
      max by (namespace, pod, container)
      (kube_pod_container_status_waiting_reason{reason=~"ErrImage.*|ImagePullBackOff|InvalidImageName|Create.*Error"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A container cannot start because of its image or configuration.
      description: >-
        Container {{ $labels.container }} of pod {{ $labels.namespace }}/{{ $labels.pod }} cannot be created.
        See why with: clusterd ctl describe pod -n {{ $labels.namespace }} {{ $labels.pod }}
  - alert: KubeContainerOOMKilled
    expr: >-
      max by (namespace, pod, container) (kube_pod_container_status_last_terminated_reason{reason="OOMKilled"}) > 0
      and on (namespace, pod, container) changes(kube_pod_container_status_restarts_total[10m]) > 0
    labels: {severity: warning}
    annotations:
      summary: A container ran out of memory.
      description: >-
        Container {{ $labels.container }} of pod {{ $labels.namespace }}/{{ $labels.pod }} was killed for lack of memory
        in the last 10 minutes. Check its memory limit.
  - alert: KubePodNotReady
    expr: >-
      max by (namespace, pod) (kube_pod_status_phase{phase=~"Pending|Unknown"}) > 0
      unless on (namespace, pod) kube_pod_container_status_waiting_reason{reason="Stopped"}
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A pod has not started for 15 minutes.
      description: >-
        Pod {{ $labels.namespace }}/{{ $labels.pod }} is not running.
        See why with: clusterd ctl describe pod -n {{ $labels.namespace }} {{ $labels.pod }}
  - alert: KubeDeploymentReplicasMismatch
    expr: >-
      max by (namespace, deployment) (kube_deployment_spec_replicas)
      - max by (namespace, deployment) (kube_deployment_status_replicas_available) > 0
      unless on (namespace, deployment) kube_deployment_stopped
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A Deployment has lacked replicas for 15 minutes.
      description: Deployment {{ $labels.namespace }}/{{ $labels.deployment }} lacks {{ $value }} of its replicas.
  - alert: KubeDeploymentRolloutStuck
    expr: >-
      max by (namespace, deployment) (kube_deployment_status_condition{condition="Progressing", status="false"}) > 0
      unless on (namespace, deployment) kube_deployment_stopped
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: A rollout is past its progress deadline.
      description: >-
        The rollout of Deployment {{ $labels.namespace }}/{{ $labels.deployment }} makes no progress.
        Go back with: clusterd ctl rollout undo -n {{ $labels.namespace }} deployment/{{ $labels.deployment }}
  - alert: KubeStatefulSetReplicasMismatch
    expr: >-
      max by (namespace, statefulset) (kube_statefulset_replicas)
      - max by (namespace, statefulset) (kube_statefulset_status_replicas_ready) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A StatefulSet has lacked replicas for 15 minutes.
      description: StatefulSet {{ $labels.namespace }}/{{ $labels.statefulset }} lacks {{ $value }} of its replicas.
  - alert: KubeDaemonSetRolloutStuck
    expr: >-
      max by (namespace, daemonset) (kube_daemonset_status_desired_number_scheduled)
      - max by (namespace, daemonset) (kube_daemonset_status_number_available) > 0
      unless on (namespace, daemonset) kube_daemonset_stopped
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A DaemonSet has lacked pods for 15 minutes.
      description: DaemonSet {{ $labels.namespace }}/{{ $labels.daemonset }} is not available on {{ $value }} of its nodes.
  - alert: KubeJobFailed
    expr: >-
      max by (namespace, job_name) (kube_job_failed{condition="true"}) > 0
      unless on (namespace, job_name) kube_job_stopped
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: A Job has failed.
      description: Job {{ $labels.namespace }}/{{ $labels.job_name }} has failed. Deleting it ends this alert.
  # A CronJob has no next time if no date matches its schedule, or if its time zone is unknown.
  - alert: CronJobNotRunning
    expr: >-
      time() - max by (namespace, cronjob) (kube_cronjob_next_schedule_time) > 3600
      or (
      max by (namespace, cronjob) (kube_cronjob_spec_suspend) == 0
      unless max by (namespace, cronjob) (kube_cronjob_next_schedule_time)
      )
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A CronJob no longer starts its Jobs.
      description: >-
        CronJob {{ $labels.namespace }}/{{ $labels.cronjob }} is more than an hour late, or cannot be scheduled.
        See why with: clusterd ctl why -n {{ $labels.namespace }} cronjob/{{ $labels.cronjob }}
  # The first part has a window shorter than `for`, so that one burst of errors does not fire. It divides by the
  # current traffic, which often drops when a site fails. The second is for a site with few requests, all of which fail.
  # Because that window outlasts a short outage, the first part ignores a burst of errors that only successes have followed,
  # unless an earlier burst shows that the site keeps failing.
  # The third keeps a pause in the requests, or a reload, from passing for a recovery.
  # The errors of a stopped service are no failure, for as long as they are in the window of a part.
  # The route's Service is looked up in that window too, because a route has no series after a restart until it is visited.
  - alert: SiteFailing
    expr: >-
      (
      sum by (namespace, kind, name, host) (rate(clusterd_ingress_requests_total{name!="", code="5xx"}[2m]))
      / sum by (namespace, kind, name, host) (irate(clusterd_ingress_requests_total[2m])) > 0.1
      unless (
      sum by (namespace, kind, name, host) (increase(clusterd_ingress_requests_total{code="5xx"}[2m])) >= 10
      and sum by (namespace, kind, name, host) (irate(clusterd_ingress_requests_total{code="5xx"}[2m])) == 0
      and sum by (namespace, kind, name, host) (irate(clusterd_ingress_requests_total{code!="5xx"}[2m])) > 0
      unless sum by (namespace, kind, name, host) (increase(clusterd_ingress_requests_total{code="5xx"}[5m] offset 3m)) >= 10
      ) or (
      sum by (namespace, kind, name, host) (changes(clusterd_ingress_requests_total{name!="", code="5xx"}[15m])) >= 2
      unless sum by (namespace, kind, name, host) (rate(clusterd_ingress_requests_total{code!="5xx"}[15m])) > 0
      unless on (namespace, kind, name, host) (
      max_over_time(clusterd_ingress_route_service[16m]) and on (namespace, service)
      (max_over_time(kube_deployment_stopped[16m]) or max_over_time(kube_daemonset_stopped[16m]))
      )
      ) or (
      sum by (namespace, kind, name, host) (rate(clusterd_ingress_requests_total{code="5xx"}[15m])) > 0
      and sum by (namespace, kind, name, host) (ALERTS{alertname="SiteFailing", alertstate="firing"})
      unless sum by (namespace, kind, name, host) (rate(clusterd_ingress_requests_total{code!="5xx"}[2m])) > 0
      )
      ) unless on (namespace, kind, name, host) (
      clusterd_ingress_route_service and on (namespace, service)
      (max_over_time(kube_deployment_stopped[2m]) or max_over_time(kube_daemonset_stopped[2m]))
      )
    # Not a multiple of the evaluation interval, or jitter could add an interval.
    for: 2m15s
    labels: {severity: critical}
    annotations:
      summary: A site answers with server errors.
      description: >-
        Requests to {{ if $labels.host }}{{ $labels.host }} through {{ end }}{{ $labels.kind }}
        {{ $labels.namespace }}/{{ $labels.name }} fail.
        See why with: clusterd ctl why -n {{ $labels.namespace }} {{ $labels.kind }}/{{ $labels.name }}
  - alert: KubeHpaMaxedOut
    expr: >-
      max by (namespace, horizontalpodautoscaler) (kube_horizontalpodautoscaler_status_current_replicas)
      >= max by (namespace, horizontalpodautoscaler) (kube_horizontalpodautoscaler_spec_max_replicas)
      > max by (namespace, horizontalpodautoscaler) (kube_horizontalpodautoscaler_spec_min_replicas)
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: An autoscaler has been at its maximum for 15 minutes.
      description: >-
        HorizontalPodAutoscaler {{ $labels.namespace }}/{{ $labels.horizontalpodautoscaler }} cannot go beyond
        {{ $value }} replicas.
  - alert: KubePersistentVolumeFillingUp
    expr: >-
      min by (namespace, persistentvolumeclaim)
      (kubelet_volume_stats_available_bytes / kubelet_volume_stats_capacity_bytes) < 0.05
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: A volume is almost full.
      description: >-
        The volume of PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has
        {{ $value | humanizePercentage }} free.
  # The second part bridges the replacement of a pod. Unlike `keep_firing_for`, it lets a restore end the alert at once.
  - alert: VolumeDataMissing
    expr: >-
      (max by (namespace, persistentvolumeclaim) (clusterd_volume_data_missing)
      or max by (namespace, persistentvolumeclaim) (last_over_time(clusterd_volume_data_missing[90s]))) > 0
    labels: {severity: critical}
    annotations:
      summary: The data of a volume is missing or outdated.
      description: >-
        The volume of PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} lacks its data, or has
        outdated data. Its pods wait. See what to do with: clusterd ctl get events -n {{ $labels.namespace }}
  - alert: VolumeBackupFailing
    expr: >-
      max by (namespace, persistentvolumeclaim)
      (kube_persistentvolumeclaim_status_condition{condition="BackedUp", status="false"}) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: The backups of a volume fail or are overdue.
      description: >-
        PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has no recent backup.
        See why with: clusterd ctl get events -n {{ $labels.namespace }}
  - alert: VolumeBackupsMissing
    expr: >-
      max by (namespace, persistentvolumeclaim)
      (kube_persistentvolumeclaim_status_condition{condition="BackupsPresent", status="false"}) > 0
    labels: {severity: critical}
    annotations:
      summary: Backups of a volume have disappeared.
      description: >-
        The repository lacks backups of PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} that have
        not expired. See which with: clusterd ctl status
  - alert: VolumeRestoreTestFailing
    expr: >-
      max by (namespace, persistentvolumeclaim)
      (kube_persistentvolumeclaim_status_condition{condition="RestoreTested", status="false"}) > 0
    labels: {severity: critical}
    annotations:
      summary: A backup has failed its restore test.
      description: >-
        A backup of PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} could not be restored, or has
        failed its check. See why with: clusterd ctl status --all
  - alert: VolumeHistoryForked
    expr: max by (namespace, persistentvolumeclaim) (kube_persistentvolumeclaim_history_forked) > 0
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: A volume may have gone back in time.
      description: >-
        Copies of PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} have writes that its pods may
        lack. See what to do with: clusterd ctl status
  - alert: VolumeStandbyFailing
    expr: >-
      max by (namespace, persistentvolumeclaim)
      (kube_persistentvolumeclaim_status_condition{condition="StandbyReady", status="false"}) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: The standby of a volume fails or is outdated.
      description: >-
        PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has no recent standby.
        See why with: clusterd ctl get events -n {{ $labels.namespace }}
  - alert: HostUnreachable
    expr: max by (node) (kube_node_status_condition{namespace="", condition="HostUnreachable", status="true"}) > 0
    labels: {severity: critical}
    annotations:
      summary: A host answers no packets.
      description: No master reaches the host of node {{ $labels.node }}. Check its power and its network.
  - alert: NodeCheckFailing
    # A host whose disk hangs stores no samples, so the leader's series about its Node stands in.
    expr: >-
      max by (node, check) (clusterd_node_check_failing{namespace=""} or label_replace(
      kube_node_status_condition{namespace="", condition="DiskStalled", status="true"}, "check", "disk", "", "")) == 1
    for: 30s
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: A health check of a host fails.
      description: >-
        The {{ $labels.check }} check fails on node {{ $labels.node }}.
        See why with: clusterd ctl describe node {{ $labels.node }}
  - alert: KubeNodeNotReady
    expr: max by (node) (kube_node_status_condition{namespace="", condition="Ready", status="true"}) == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: A node has not been ready for 5 minutes.
      description: "Node {{ $labels.node }} is not ready. See why with: clusterd ctl describe node {{ $labels.node }}"
  - alert: KubeNodePressure
    expr: max by (node, condition) (kube_node_status_condition{namespace="", condition=~".+Pressure", status="true"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: A node is short of memory, disk space or process IDs.
      description: Node {{ $labels.node }} has {{ $labels.condition }}, and may evict pods.
  - alert: NodeFilesystemAlmostOutOfSpace
    expr: >-
      min by (node, mountpoint) (node_filesystem_avail_bytes{namespace=""} / node_filesystem_size_bytes{namespace=""}
      unless node_filesystem_readonly{namespace=""} == 1) < 0.05
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: A file system is almost full.
      description: "{{ $labels.mountpoint }} on node {{ $labels.node }} has {{ $value | humanizePercentage }} free."
  - alert: VolumeFillsDisk
    # Of the volumes that have not grown, the largest counts.
    expr: >-
      topk by (node) (1, max by (node, namespace, persistentvolumeclaim)
      (kubelet_volume_stats_used_bytes - 0.99 * min_over_time(kubelet_volume_stats_used_bytes[6h])))
      and on (node) kube_node_status_condition{namespace="", condition="DiskPressure", status="true"} > 0
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: A node's disk is almost full, and this volume has grown most.
      description: >-
        Node {{ $labels.node }} is short of disk space. Of its volumes, that of PVC
        {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has grown most in 6 hours.
  - alert: NodeMemoryHighUtilization
    expr: >-
      max by (node) (1 - node_memory_MemAvailable_bytes{namespace=""} / node_memory_MemTotal_bytes{namespace=""}) > 0.9
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A node is running out of memory.
      description: Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of its memory.
  # It does not wait, because a host whose table is full cannot open the connection that delivers the alert.
  - alert: NodeHighNumberConntrackEntriesUsed
    expr: >-
      max by (node) (node_nf_conntrack_entries{namespace=""} / (node_nf_conntrack_entries_limit{namespace=""} > 0)) > 0.75
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: A host's connection tracking table is nearly full.
      description: >-
        Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of the table, and drops new connections once it is full.
        Raise conntrack-min on that host, and run: sudo clusterd reload
  - alert: KubeAPIErrorsHigh
    expr: >-
      sum by (node) (rate(apiserver_request_total{namespace="", code=~"5.."}[5m]))
      / sum by (node) (rate(apiserver_request_total{namespace=""}[5m])) > 0.05
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: A master fails many requests.
      description: Master {{ $labels.node }} answers {{ $value | humanizePercentage }} of its requests with a server error.
  - alert: etcdHighNumberOfLeaderChanges
    expr: max(increase(clusterd_store_unplanned_elections_total{namespace=""}[15m])) >= 5
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The masters change their leader often.
      description: >-
        The leader was lost about {{ $value | printf "%.0f" }} times in 15 minutes. Check the masters' disks and network.
  - alert: etcdAlarm
    expr: max by (node, alarm_type) (etcd_debugging_server_alarms{namespace=""}) > 0
    labels: {severity: critical}
    annotations:
      summary: The store of a master has raised an alarm.
      description: Master {{ $labels.node }} reports {{ $labels.alarm_type }}. Its log has the details.
  - alert: TargetDown
    expr: count by (namespace, job, service) (up == 0) / count by (namespace, job, service) (up) > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Metrics cannot be scraped.
      description: "{{ $value | humanizePercentage }} of the targets of job {{ $labels.job }} are down."
  - alert: PrometheusRuleFailures
    expr: max by (namespace, rule_group) (increase(prometheus_rule_evaluation_failures_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: Rules cannot be evaluated.
      description: A rule of the group {{ $labels.rule_group }} is invalid or fails. The dashboard's alerts page shows the error.
  - alert: PrometheusErrorSendingAlerts
    expr: >-
      max by (alertmanager) (label_replace(clusterd_background_job_failing{namespace="", name="alert-delivery"},
      "alertmanager", "$1", "target", "(.*)")) == 1
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: Alerts cannot be delivered.
      description: "Deliveries to {{ $labels.alertmanager }} fail. See its answer with: clusterd ctl alerts test"
  - alert: RemoteWriteFailing
    expr: >-
      max by (instance, url) (clusterd_remote_write_failing{namespace=""} or label_replace(
      clusterd_background_job_failing{namespace="", name="remote-write"}, "url", "$1", "target", "(.*)")) == 1
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: Samples cannot be sent to remote storage.
      description: Node {{ $labels.instance }} cannot write to {{ $labels.url }}. Its log has the error.
  - alert: LogExportFailing
    expr: >-
      max by (instance, url) (clusterd_log_export_failing{namespace=""} or label_replace(
      clusterd_background_job_failing{namespace="", name="log-export"}, "url", "$1", "target", "(.*)")) == 1
    for: 15m
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: Logs cannot be exported.
      description: Node {{ $labels.instance }} cannot send logs to {{ $labels.url }}. Its log has the error.
  - alert: SnapshotFailing
    expr: max by (target) (clusterd_background_job_failing{namespace="", name="snapshot"}) == 1
    for: 1m
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: Snapshots of the cluster cannot be saved.
      description: >-
        The scheduled snapshot to "{{ $labels.target }}" fails. See why with: clusterd ctl get events -n default
  - alert: SnapshotLost
    expr: max by (target) (clusterd_background_job_failing{namespace="", name="snapshot-verification"}) == 1
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: A snapshot of the cluster has disappeared or is damaged.
      description: >-
        The last snapshot in "{{ $labels.target }}" was lost. See how with: clusterd ctl get events -n default
  - alert: SnapshotPassphraseMissing
    expr: max by (target) (clusterd_background_job_failing{namespace="", name="snapshot-passphrase"}) == 1
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: You have no passphrase for the cluster's snapshots.
      description: >-
        Snapshots for "{{ $labels.target }}" are held back, or readable by whoever gets them.
        Set snapshot-passphrase-file on every master, or run: clusterd backup enable URL
  - alert: ClosedByUpgrade
    expr: max by (target) (clusterd_background_job_failing{namespace="", name="closed-by-upgrade"}) == 1
    keep_firing_for: 1m
    labels: {severity: warning}
    annotations:
      summary: The upgrade has closed something that was open.
      description: >-
        {{ $labels.target }} See the whole list, and how to open each thing again, with: clusterd ctl status --all
  - alert: PortNotForwarded
    expr: max by (node) (clusterd_background_job_failing{namespace="", name="published-ports"}) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: A published port does not reach its service.
      description: >-
        Another program has the port on node {{ $labels.node }}. See which port with: clusterd ctl get events -A
  - alert: SnapshotPruningFailing
    expr: >-
      max by (target)
      (last_over_time(clusterd_background_job_failing{namespace="", name="snapshot-pruning"}[10m])) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Old snapshots cannot be deleted.
      description: >-
        The snapshots in "{{ $labels.target }}" pile up. See why with: clusterd ctl get events -n default
  - alert: VolumeRepositoryFailing
    expr: >-
      max by (name)
      (last_over_time(clusterd_background_job_failing{namespace="", name=~"volume-repository|volume-verification"}[10m])) == 1
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: The repository of the volume backups is unavailable or damaged.
      description: >-
        The job {{ $labels.name }} fails. See why with: clusterd ctl get events -n default
  - alert: CertificateRenewalFailing
    expr: >-
      max by (node, target)
      (last_over_time(clusterd_background_job_failing{namespace="", name="certificate-renewal"}[10m])) == 1
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: A machine cannot renew its certificates.
      description: >-
        Node {{ $labels.node }} cannot renew a certificate ({{ $labels.target }}).
        See why with: clusterd ctl get events -n default
  - alert: PodCertificateNotRenewed
    expr: sum by (signer_name) (kubelet_podcertificate_states{state=~"overdue_for_refresh|expired"}) > 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: Certificates of running pods are not renewed.
      description: >-
        The signer {{ $labels.signer_name }} has not renewed them, or their volumes cannot be written.
        See why with: clusterd ctl get events -A
  - alert: AcmeCertificateFailing
    expr: >-
      max by (namespace)
      (last_over_time(clusterd_background_job_failing{name="acme"}[10m])) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A certificate for an Ingress cannot be obtained or renewed.
      description: >-
        An ACME order in the namespace {{ $labels.namespace }} fails.
        See why with: clusterd ctl get events -n {{ $labels.namespace }}
  # A restart marks no series as stale, so the rule ignores a sample that is older than its target's last scrape.
  - alert: ScheduledRunFailed
    expr: >-
      max by (namespace) (clusterd_background_job_failing{name="scheduled-runs"}
      unless timestamp(clusterd_background_job_failing{name="scheduled-runs"})
      < ignoring (name, namespace) group_left timestamp(up{namespace=""})) == 1
    keep_firing_for: 5m
    labels: {severity: warning}
    annotations:
      summary: A scheduled command has failed, or has not run.
      description: >-
        The last run of a scheduled service in the namespace {{ $labels.namespace }} has failed or was missed.
        See why with: clusterd ctl stack ps {{ $labels.namespace }}
  - alert: FloatingAddressHookFailing
    expr: max by (node, target) (clusterd_background_job_failing{name="floating-address-hook"}) == 1
    for: 1m
    keep_firing_for: 1m
    labels: {severity: critical}
    annotations:
      summary: A host cannot get a floating address routed to it.
      description: >-
        The hook for {{ $labels.target }} fails on node {{ $labels.node }}. See why with: clusterd ctl get events -n default
  # Every job that has no alert of its own.
  - alert: BackgroundJobFailing
    expr: >-
      max by (node, name) (last_over_time(clusterd_background_job_failing{namespace="",
      name!~"snapshot|snapshot-.*|certificate-renewal|remote-write|log-export|alert-delivery|volume-.*|floating-address-hook|closed-by-upgrade|published-ports"}[10m])) == 1
      or max by (namespace, name) (last_over_time(clusterd_background_job_failing{name=~"stacks|stack-git|helm|image-checks"}[10m])) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A background job keeps failing.
      description: >-
        The job {{ $labels.name }} fails {{ if $labels.namespace }}in the namespace {{ $labels.namespace }}{{ else }}on node {{ $labels.node }}{{ end }}.
        See why with: clusterd ctl get events -n {{ if $labels.namespace }}{{ $labels.namespace }}{{ else }}default{{ end }}
  - alert: KubeStateMetricsIncomplete
    expr: max by (kind) (clusterd_state_metrics_omitted_objects{namespace=""}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Some objects have no series.
      description: >-
        {{ $value }} objects of the kind {{ $labels.kind }} have no kube_* series, so sums and alerts leave them out.
        Raise --monitoring-max-series on the masters.
