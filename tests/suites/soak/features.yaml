# The ordinary case of each further feature. check.py fills in the webhook's URL and CA.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database}
spec:
  selector: {matchLabels: {app: database}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
  template:
    metadata: {labels: {app: database}}
    spec:
      nodeSelector: {kubernetes.io/hostname: host2}
      containers:
      - name: main
        image: soak/workload:1
        args: [http, "8000"]
        lifecycle: {postStart: {exec: {command: [/workload, write, /data/row]}}}
        volumeMounts: [{name: data, mountPath: /data}]
---
# What log collectors and node exporters mount.
apiVersion: v1
kind: Pod
metadata: {name: collector, labels: {app: collector}}
spec:
  nodeSelector: {node-role.kubernetes.io/control-plane: ""}
  volumes:
  - {name: settings, configMap: {name: settings}}
  - {name: password, secret: {secretName: password}}
  - {name: root, hostPath: {path: /}}
  - {name: pods, hostPath: {path: /var/log/pods}}
  - {name: containers, hostPath: {path: /var/lib/docker/containers}}
  containers:
  - name: main
    image: soak/workload:1
    args: [http, "8000"]
    volumeMounts:
    - {name: settings, mountPath: /config}
    - {name: password, mountPath: /config/nested}
    - {name: root, mountPath: /host, readOnly: true}
    - {name: pods, mountPath: /var/log/pods, readOnly: true}
    - {name: containers, mountPath: /var/lib/docker/containers, readOnly: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.soak.example.com}
spec:
  group: soak.example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties: {size: {type: integer}}
            x-kubernetes-validations: [{rule: self.size > 0, message: denied by the schema}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: soak}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: ["", soak.example.com], apiVersions: [v1], operations: [CREATE], resources: [pods, widgets]}
  validations: [{expression: "object.metadata.name != 'forbidden'", message: denied by the policy}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: soak}
spec: {policyName: soak, validationActions: [Deny]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: soak}
webhooks:
- name: annotate.soak.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 30
  clientConfig: {url: $WEBHOOK_URL, caBundle: $WEBHOOK_CA}
  rules:
  - {apiGroups: ["", soak.example.com], apiVersions: [v1], operations: [CREATE], resources: [pods, widgets]}
