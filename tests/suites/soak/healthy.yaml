# Ordinary workloads. Their pods must become ready and never restart.
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {setting: one}
---
apiVersion: v1
kind: Secret
metadata: {name: password}
stringData: {password: soak}
---
apiVersion: v1
kind: Service
metadata: {name: probed}
spec:
  selector: {app: probed}
  ports: [{port: 80, targetPort: 8000}]
---
# Every kind of probe with every handler, on both hosts. Timeouts are long for loaded machines.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: probed}
spec:
  selector: {matchLabels: {app: probed}}
  template:
    metadata: {labels: {app: probed}}
    spec:
      volumes:
      - name: projected
        projected:
          sources:
          - configMap: {name: settings}
          - secret: {name: password}
          - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
          - serviceAccountToken: {path: token, expirationSeconds: 600}
      initContainers:
      - name: init
        image: soak/workload:1
        args: [read, /in/setting, /in/password, /in/labels, /in/token]
        volumeMounts: [{name: projected, mountPath: /in}]
      - name: http
        image: soak/workload:1
        args: [http, "8000"]
        startupProbe: {httpGet: {port: 8001}, periodSeconds: 2, timeoutSeconds: 60, failureThreshold: 60}
        readinessProbe: {httpGet: {port: 8002}, periodSeconds: 2, timeoutSeconds: 60}
        livenessProbe: {httpGet: {port: 8003}, periodSeconds: 2, timeoutSeconds: 60}
        restartPolicy: Always
      # Two postStart hooks call the sidecar, which counts them.
      containers:
      - name: tcp
        image: soak/workload:1
        args: [http, "8010"]
        startupProbe: {tcpSocket: {port: 8011}, periodSeconds: 2, timeoutSeconds: 60, failureThreshold: 60}
        readinessProbe: {tcpSocket: {port: 8012}, periodSeconds: 2, timeoutSeconds: 60}
        livenessProbe: {tcpSocket: {port: 8013}, periodSeconds: 2, timeoutSeconds: 60}
        lifecycle:
          postStart: {httpGet: {port: 8004}}
          preStop: {httpGet: {port: 8004}}
      - name: grpc
        image: soak/workload:1
        args: [grpc, "8020"]
        startupProbe: {grpc: {port: 8021}, periodSeconds: 2, timeoutSeconds: 60, failureThreshold: 60}
        readinessProbe: {grpc: {port: 8022}, periodSeconds: 2, timeoutSeconds: 60}
        livenessProbe: {grpc: {port: 8023}, periodSeconds: 2, timeoutSeconds: 60}
        lifecycle:
          preStop: {sleep: {seconds: 1}}
      - name: exec
        image: soak/workload:1
        args: [http, "8030"]
        startupProbe: {exec: {command: [/workload, connect, "8031"]}, periodSeconds: 5, timeoutSeconds: 60, failureThreshold: 60}
        readinessProbe: {exec: {command: [/workload, connect, "8032"]}, periodSeconds: 5, timeoutSeconds: 60}
        livenessProbe: {exec: {command: [/workload, connect, "8033"]}, periodSeconds: 5, timeoutSeconds: 60}
        lifecycle:
          postStart: {exec: {command: [/workload, connect, "8004"]}}
          preStop: {exec: {command: [/workload, connect, "8004"]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: minutely}
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      template:
        metadata: {labels: {app: minutely}}
        spec:
          restartPolicy: Never
          containers: [{name: main, image: "soak/workload:1", args: [read, /etc/hosts]}]
