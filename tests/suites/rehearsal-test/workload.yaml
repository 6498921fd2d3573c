# A site on every node, a volume that keeps changing, and two workloads that a rehearsal must not start.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: site}
spec:
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - {name: main, image: "base:1", command: [sh, -c, "echo site >/tmp/index.html; exec httpd -f -h /tmp"]}
---
apiVersion: v1
kind: Service
metadata: {name: site}
spec:
  type: LoadBalancer
  selector: {app: site}
  ports: [{port: 8080, targetPort: 80}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site}
spec:
  defaultBackend: {service: {name: site, port: {number: 8080}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      nodeSelector: {kubernetes.io/hostname: host1}
      containers:
        - name: main
          image: base:1
          command: [sh, -c, "while sleep 5; do date >>/data/log; wget -qO /dev/null http://10.97.0.254:8000/pod; done"]
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: on-host}
spec:
  nodeName: host1
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: base:1
      command: [sh, -c, "while sleep 5; do wget -qO /dev/null http://10.97.0.254:8000/host-pod; done"]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: main, image: "base:1", command: ["true"]}]
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: always}
spec:
  # Each evaluation makes a new alert, which the original has not yet delivered.
  groups: [{name: always, rules: [{alert: Always, expr: vector(time()), labels: {at: "{{ $value }}"}}]}]
