# A site with a pod on every host and a certificate by ACME, and a pod with a volume and a service account token.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: site}
spec:
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      containers: [{name: web, image: "clusterd/sample:v1", resources: {requests: {cpu: 200m}}}]
---
apiVersion: v1
kind: Service
metadata: {name: site}
spec: {selector: {app: site}, ports: [{port: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: site
  annotations: {kubernetes.io/tls-acme: "true"}
spec:
  tls: [{hosts: [site.test], secretName: site-tls}]
  rules:
  - host: site.test
    http:
      paths: [{path: /, pathType: Prefix, backend: {service: {name: site, port: {number: 8080}}}}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: diary}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
# No controller replaces this pod and nothing restarts it, so one eviction fails the suite.
apiVersion: v1
kind: Pod
metadata: {name: diary}
spec:
  nodeSelector: {kubernetes.io/hostname: host2}
  restartPolicy: Never
  volumes: [{name: data, persistentVolumeClaim: {claimName: diary}}]
  containers:
  - name: diary
    image: busybox
    imagePullPolicy: Never
    command: [sleep, "86400"]
    resources: {requests: {cpu: 200m}}
    volumeMounts: [{name: data, mountPath: /data}]
