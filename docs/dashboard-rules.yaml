# The recorded series that the Grafana dashboards of kube-prometheus and kube-prometheus-stack read, under the
# names that those projects gave them. See monitoring.md.
#
# The namespace must be a trusted one, so that the rules see all series.
apiVersion: v1
kind: ConfigMap
metadata:
  name: dashboard-rules
  namespace: kube-system
  labels: {clusterd.io/rules: "true"}
data:
  rules.yaml: |
    groups:
    - name: dashboards.containers
      rules:
      - record: node_namespace_pod_container:container_cpu_usage_seconds_total:sum_rate5m
        expr: sum by (node, namespace, pod, container) (rate(container_cpu_usage_seconds_total{job="kubelet"}[5m]))
      - record: node_namespace_pod_container:container_memory_working_set_bytes
        expr: sum by (node, namespace, pod, container) (container_memory_working_set_bytes{job="kubelet"})
      - record: node_namespace_pod_container:container_memory_rss
        expr: sum by (node, namespace, pod, container) (container_memory_rss{job="kubelet"})
      - record: node_namespace_pod_container:container_memory_cache
        expr: sum by (node, namespace, pod, container) (container_memory_cache{job="kubelet"})
      - record: node_namespace_pod_container:container_memory_swap
        expr: sum by (node, namespace, pod, container) (container_memory_swap{job="kubelet"})
      - record: cluster:namespace:pod_cpu:active:kube_pod_container_resource_requests
        expr: >-
          kube_pod_container_resource_requests{job="kube-state-metrics", resource="cpu"}
          and on (namespace, pod) kube_pod_status_phase{phase=~"Pending|Running"} == 1
      - record: namespace_cpu:kube_pod_container_resource_requests:sum
        expr: sum by (namespace) (cluster:namespace:pod_cpu:active:kube_pod_container_resource_requests)
      - record: cluster:namespace:pod_cpu:active:kube_pod_container_resource_limits
        expr: >-
          kube_pod_container_resource_limits{job="kube-state-metrics", resource="cpu"}
          and on (namespace, pod) kube_pod_status_phase{phase=~"Pending|Running"} == 1
      - record: namespace_cpu:kube_pod_container_resource_limits:sum
        expr: sum by (namespace) (cluster:namespace:pod_cpu:active:kube_pod_container_resource_limits)
      - record: cluster:namespace:pod_memory:active:kube_pod_container_resource_requests
        expr: >-
          kube_pod_container_resource_requests{job="kube-state-metrics", resource="memory"}
          and on (namespace, pod) kube_pod_status_phase{phase=~"Pending|Running"} == 1
      - record: namespace_memory:kube_pod_container_resource_requests:sum
        expr: sum by (namespace) (cluster:namespace:pod_memory:active:kube_pod_container_resource_requests)
      - record: cluster:namespace:pod_memory:active:kube_pod_container_resource_limits
        expr: >-
          kube_pod_container_resource_limits{job="kube-state-metrics", resource="memory"}
          and on (namespace, pod) kube_pod_status_phase{phase=~"Pending|Running"} == 1
      - record: namespace_memory:kube_pod_container_resource_limits:sum
        expr: sum by (namespace) (cluster:namespace:pod_memory:active:kube_pod_container_resource_limits)
    - name: dashboards.workloads
      rules:
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: deployment}
        expr: >-
          group by (namespace, workload, pod) (
          label_join(kube_pod_owner{owner_kind="ReplicaSet"}, "replicaset", "", "owner_name")
          * on (namespace, replicaset) group_left (workload) topk by (namespace, replicaset)
          (1, label_join(kube_replicaset_owner{owner_kind="Deployment"}, "workload", "", "owner_name")))
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: replicaset}
        expr: >-
          group by (namespace, workload, pod) (label_join(kube_pod_owner{owner_kind="ReplicaSet"}, "workload", "", "owner_name")
          unless on (namespace, workload) label_join(kube_replicaset_owner{owner_kind="Deployment"}, "workload", "", "replicaset"))
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: CronJob}
        expr: >-
          group by (namespace, workload, pod) (
          label_join(kube_pod_owner{owner_kind="Job"}, "job_name", "", "owner_name")
          * on (namespace, job_name) group_left (workload) topk by (namespace, job_name)
          (1, label_join(kube_job_owner{owner_kind="CronJob"}, "workload", "", "owner_name")))
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: job}
        expr: >-
          group by (namespace, workload, pod) (label_join(kube_pod_owner{owner_kind="Job"}, "workload", "", "owner_name")
          unless on (namespace, workload) label_join(kube_job_owner{owner_kind="CronJob"}, "workload", "", "job_name"))
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: daemonset}
        expr: >-
          group by (namespace, workload, pod)
          (label_join(kube_pod_owner{owner_kind="DaemonSet"}, "workload", "", "owner_name"))
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: statefulset}
        expr: >-
          group by (namespace, workload, pod)
          (label_join(kube_pod_owner{owner_kind="StatefulSet"}, "workload", "", "owner_name"))
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: staticpod}
        expr: group by (namespace, workload, pod) (label_join(kube_pod_owner{owner_kind="Node"}, "workload", "", "pod"))
      - record: namespace_workload_pod:kube_pod_owner:relabel
        labels: {workload_type: barepod}
        expr: group by (namespace, workload, pod) (label_join(kube_pod_owner{owner_kind=""}, "workload", "", "pod"))
    - name: dashboards.nodes
      rules:
      - record: instance:node_num_cpu:sum
        expr: count by (job, instance) (node_cpu_seconds_total{job="node-exporter", mode="idle"})
      - record: instance:node_cpu_utilisation:rate5m
        expr: >-
          sum by (job, instance) (rate(node_cpu_seconds_total{job="node-exporter", mode!~"idle|iowait|steal"}[5m]))
          / instance:node_num_cpu:sum
      - record: cluster:node_cpu:ratio_rate5m
        expr: avg(instance:node_cpu_utilisation:rate5m)
      - record: instance:node_load1_per_cpu:ratio
        expr: node_load1{job="node-exporter"} / on (job, instance) instance:node_num_cpu:sum
      - record: instance:node_memory_utilisation:ratio
        expr: 1 - node_memory_MemAvailable_bytes{job="node-exporter"} / node_memory_MemTotal_bytes
      - record: ":node_memory_MemAvailable_bytes:sum"
        expr: sum(node_memory_MemAvailable_bytes{job="node-exporter"})
      - record: instance:node_vmstat_pgmajfault:rate5m
        expr: rate(node_vmstat_pgmajfault{job="node-exporter"}[5m])
      - record: instance_device:node_disk_io_time_seconds:rate5m
        expr: rate(node_disk_io_time_seconds_total{job="node-exporter"}[5m])
      - record: instance_device:node_disk_io_time_weighted_seconds:rate5m
        expr: rate(node_disk_io_time_weighted_seconds_total{job="node-exporter"}[5m])
      - record: instance:node_network_receive_bytes_excluding_lo:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_receive_bytes_total{job="node-exporter", device!="lo"}[5m]))
      - record: instance:node_network_receive_bytes_physical:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_receive_bytes_total{job="node-exporter", device!~"lo|clusterd.*|docker.*"}[5m]))
      - record: instance:node_network_receive_drop_excluding_lo:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_receive_drop_total{job="node-exporter", device!="lo"}[5m]))
      - record: instance:node_network_receive_drop_physical:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_receive_drop_total{job="node-exporter", device!~"lo|clusterd.*|docker.*"}[5m]))
      - record: instance:node_network_transmit_bytes_excluding_lo:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_transmit_bytes_total{job="node-exporter", device!="lo"}[5m]))
      - record: instance:node_network_transmit_bytes_physical:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_transmit_bytes_total{job="node-exporter", device!~"lo|clusterd.*|docker.*"}[5m]))
      - record: instance:node_network_transmit_drop_excluding_lo:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_transmit_drop_total{job="node-exporter", device!="lo"}[5m]))
      - record: instance:node_network_transmit_drop_physical:rate5m
        expr: >-
          sum by (job, instance)
          (rate(node_network_transmit_drop_total{job="node-exporter", device!~"lo|clusterd.*|docker.*"}[5m]))
    - name: dashboards.apiserver
      rules:
      - record: code_resource:apiserver_request_total:rate5m
        labels: {verb: read}
        expr: >-
          sum by (code, resource)
          (rate(apiserver_request_total{job="apiserver", verb=~"GET|LIST"}[5m]))
      - record: cluster_quantile:apiserver_request_sli_duration_seconds:histogram_quantile
        labels: {verb: read, quantile: "0.99"}
        expr: >-
          histogram_quantile(0.99, sum by (le, resource) (rate(apiserver_request_sli_duration_seconds_bucket
          {job="apiserver", verb=~"GET|LIST"}[5m]))) > 0
      - record: code_resource:apiserver_request_total:rate5m
        labels: {verb: write}
        expr: >-
          sum by (code, resource)
          (rate(apiserver_request_total{job="apiserver", verb=~"POST|PUT|PATCH|APPLY|DELETE"}[5m]))
      - record: cluster_quantile:apiserver_request_sli_duration_seconds:histogram_quantile
        labels: {verb: write, quantile: "0.99"}
        expr: >-
          histogram_quantile(0.99, sum by (le, resource) (rate(apiserver_request_sli_duration_seconds_bucket
          {job="apiserver", verb=~"POST|PUT|PATCH|APPLY|DELETE"}[5m]))) > 0
