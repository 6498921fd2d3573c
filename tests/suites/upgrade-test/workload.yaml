# One pod on every node, with each kind of volume that the node itself manages. The test replaces NAME.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: NAME}
spec:
  selector:
    matchLabels: {set: NAME}
  template:
    metadata:
      labels: {app: web, set: NAME}
    spec:
      containers:
      - name: web
        image: clusterd/sample:v1
        readinessProbe:
          httpGet: {path: /healthz, port: 8080}
          periodSeconds: 2
          timeoutSeconds: 10
        resources:
          requests: {cpu: 10m, memory: 8Mi}
          limits: {memory: 64Mi}
        volumeMounts:
        - {name: secret, mountPath: /secret}
        - {name: config, mountPath: /config}
        - {name: disk, mountPath: /disk}
        - {name: memory, mountPath: /memory}
      volumes:
      - {name: secret, secret: {secretName: web}}
      - {name: config, configMap: {name: web}}
      - {name: disk, emptyDir: {}}
      - {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports:
  - {port: 80, targetPort: 8080, nodePort: 30080}
