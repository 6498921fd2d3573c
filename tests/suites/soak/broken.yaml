# Broken workloads. The label `expect` is the reason that each pod must show in its STATUS column.
apiVersion: v1
kind: Pod
metadata: {name: crash-loop, labels: {expect: CrashLoopBackOff}}
spec:
  containers: [{name: main, image: "soak/workload:1", args: [read, /missing]}]
---
apiVersion: v1
kind: Pod
metadata: {name: failing-liveness, labels: {expect: CrashLoopBackOff}}
spec:
  containers:
  - name: main
    image: soak/workload:1
    args: [http, "8000"]
    livenessProbe: {tcpSocket: {port: 1}, periodSeconds: 1, failureThreshold: 2}
---
apiVersion: v1
kind: Pod
metadata: {name: missing-image, labels: {expect: ImagePullBackOff}}
spec:
  containers: [{name: main, image: "127.0.0.1:1/missing:1"}]
---
apiVersion: v1
kind: Pod
metadata: {name: missing-secret-env, labels: {expect: CreateContainerConfigError}}
spec:
  containers: [{name: main, image: "soak/workload:1", envFrom: [{secretRef: {name: missing}}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: missing-secret-volume, labels: {expect: ContainerCreating}}
spec:
  volumes: [{name: secret, secret: {secretName: missing}}]
  containers: [{name: main, image: "soak/workload:1", volumeMounts: [{name: secret, mountPath: /in}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: unschedulable, labels: {expect: Pending}}
spec:
  nodeSelector: {missing: label}
  containers: [{name: main, image: "soak/workload:1"}]
---
# The node rejects every pod of this Deployment.
apiVersion: apps/v1
kind: Deployment
metadata: {name: rejected}
spec:
  selector: {matchLabels: {app: rejected}}
  template:
    metadata: {labels: {app: rejected, expect: NodeAffinity}}
    spec:
      nodeName: host2
      nodeSelector: {missing: label}
      containers: [{name: main, image: "soak/workload:1"}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: unbound}
spec: {storageClassName: missing, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: unbound-claim}
spec:
  selector: {matchLabels: {app: unbound-claim}}
  template:
    metadata: {labels: {app: unbound-claim, expect: Pending}}
    spec:
      volumes: [{name: data, persistentVolumeClaim: {claimName: unbound}}]
      containers: [{name: main, image: "soak/workload:1", volumeMounts: [{name: data, mountPath: /data}]}]
