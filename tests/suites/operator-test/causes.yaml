# Failures whose cause is not in any object's status. first_day.py has the expected causes.
apiVersion: v1
kind: Namespace
metadata: {name: causes}
---
# A site that works until PAGE is changed.
apiVersion: apps/v1
kind: Deployment
metadata: {name: till}
spec:
  selector: {matchLabels: {app: till}}
  template:
    metadata: {labels: {app: till}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: busybox
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -c
        - |
          mkdir /tmp/cgi-bin
          printf '#!/bin/sh\n%s\n' "$PAGE" >/tmp/cgi-bin/index.cgi
          chmod +x /tmp/cgi-bin/index.cgi
          exec httpd -f -p 8080 -h /tmp
        env: [{name: PAGE, value: 'printf "Status: 200 OK\r\n\r\n"'}]
---
apiVersion: v1
kind: Service
metadata: {name: till}
spec: {selector: {app: till}, ports: [{port: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: till}
spec:
  rules:
  - host: till.example
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: till, port: {number: 8080}}}}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {app.json: "{}"}
---
apiVersion: v1
kind: Pod
metadata: {name: hidden-command}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [/bin/sleep, "999"]
    volumeMounts: [{name: settings, mountPath: /bin}]
  volumes: [{name: settings, configMap: {name: settings}}]
---
apiVersion: v1
kind: Pod
metadata: {name: no-dns, labels: {app: no-dns}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, "timeout 2 nslookup till >/dev/null || echo \"wget: bad address 'till'\"; exit 1"]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: no-egress}
spec: {podSelector: {matchLabels: {app: no-dns}}, policyTypes: [Egress]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: without-logs}
rules:
- apiGroups: ["", apps, networking.k8s.io]
  resources: [pods, services, deployments, replicasets, ingresses]
  verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: without-logs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: without-logs}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: robin}]
