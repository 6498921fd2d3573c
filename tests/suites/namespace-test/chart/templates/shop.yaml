apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: wal
  labels: {edition: "{{ .Values.edition }}"}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: "{{ .Release.Namespace }}"}
spec:
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  template:
    metadata:
      labels: {app: db, edition: "{{ .Values.edition }}"}
    spec:
      securityContext: {runAsUser: 70, runAsGroup: 70}
      volumes: [{name: wal, persistentVolumeClaim: {claimName: wal}}]
      containers:
        - name: db
          image: base:1
          command:
            - sh
            - -ec
            - |
              [ -e /data/pg ] || initdb --auth trust --waldir /wal/pg /data/pg
              exec postgres -D /data/pg -h '*' -k /tmp
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}, {name: wal, mountPath: /wal}]
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: "{{ .Release.Namespace }}"}
spec: {type: NodePort, selector: {app: db}, ports: [{port: 5432}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  rules:
    - host: "{{ .Release.Namespace }}.test"
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: db, port: {number: 5432}}}}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "{{ .Release.Namespace }}"}
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: migrate, image: "base:1", command: ["true"]}]
