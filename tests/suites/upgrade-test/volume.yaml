# A pod with a local-path volume, in a namespace of its own because it does not run throughout the test.
apiVersion: v1
kind: Namespace
metadata: {name: volume}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: volume}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: database, namespace: volume}
spec:
  selector:
    matchLabels: {app: database}
  template:
    metadata:
      labels: {app: database}
    spec:
      nodeSelector: {kubernetes.io/hostname: host4}
      containers:
      - name: database
        image: clusterd/sample:v1
        volumeMounts:
        - {name: data, mountPath: /data}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: data}}
