# Each object's annotation `expect` has its verdict, and a part of its findings.
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {expect: works}}
spec: {ports: [{name: http, port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site, annotations: {expect: works}}
spec:
  ingressClassName: traefik
  rules:
  - host: site.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: route, annotations: {expect: works}}
spec:
  routes: [{match: "Host(`route.test`)", services: [{name: web, port: http}]}]
---
# It follows its objects, and has a webhook that the check must do without.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ingressroutes.traefik.io, annotations: {expect: works}}
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: IngressRoute, plural: ingressroutes}
  conversion:
    strategy: Webhook
    webhook: {conversionReviewVersions: [v1], clientConfig: {url: "https://127.0.0.1:1/"}}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: guarded, annotations: {expect: needsStep the Middleware staff does not exist}}
spec:
  routes: [{match: "Host(`guarded.test`)", middlewares: [{name: staff}], services: [{name: web, port: 80}]}]
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: secure, annotations: {expect: needsStep the Secret tls is not among}}
spec:
  tls: {secretName: tls}
  routes: [{match: "Host(`secure.test`)", services: [{name: web, port: 80}]}]
---
apiVersion: traefik.io/v1alpha1
kind: IngressRouteTCP
metadata: {name: mail, annotations: {expect: cannotMove TCPRoute}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: orphan, namespace: blog, annotations: {expect: needsStep the Service web does not exist}}
spec:
  rules:
  - host: orphan.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, annotations: {expect: needsStep gatewayClassName to clusterd}}
spec: {gatewayClassName: envoy, listeners: [{name: http, protocol: HTTP, port: 80}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: mirrored, annotations: {expect: needsStep RequestMirror}}
spec: {parentRefs: [{name: edge}], rules: [{filters: [{type: RequestMirror}]}]}
---
apiVersion: v1
kind: Service
metadata:
  name: dns
  annotations: {metallb.io/loadBalancerIPs: 192.0.2.53, expect: needsStep load-balancer-pool}
spec: {type: LoadBalancer, ports: [{port: 53}]}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: pool, annotations: {expect: needsStep Add 192.0.2.48/28 to load-balancer-pool}}
spec: {addresses: [192.0.2.48/28]}
---
apiVersion: v1
kind: Pod
metadata: {name: isolated, annotations: {expect: cannotMove hostUsers}}
spec: {hostUsers: false, containers: [{name: a, image: "clusterd/sample:v1"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: pruner, annotations: {expect: cannotMove /run/k3s/containerd}}
spec:
  containers: [{name: a, image: "clusterd/sample:v1"}]
  volumes: [{name: socket, hostPath: {path: /run/k3s/containerd/containerd.sock}}]
---
apiVersion: v1
kind: Pod
metadata: {name: on-master, annotations: {expect: needsStep empty value}}
spec:
  nodeSelector: {node-role.kubernetes.io/control-plane: "true"}
  containers: [{name: a, image: "clusterd/sample:v1"}]
---
apiVersion: batch/v1beta1
kind: CronJob
metadata: {name: old, annotations: {expect: needsStep Convert it to batch/v1}}
---
apiVersion: v1
kind: Service
metadata: {name: invalid, annotations: {expect: cannotMove 70000}}
spec: {ports: [{port: 70000}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: "${APP}", annotations: {expect: notChecked variables}}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: static, annotations: {expect: needsStep spec.chartContent}}
spec: {chart: "https://%{KUBERNETES_API}%/static/charts/a.tgz"}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: coredns
  namespace: kube-system
  annotations:
    objectset.rio.cattle.io/owner-gvk: k3s.cattle.io/v1, Kind=Addon
    objectset.rio.cattle.io/owner-name: coredns
    expect: notNeeded part of k3s
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: own-add-on
  annotations:
    objectset.rio.cattle.io/owner-gvk: k3s.cattle.io/v1, Kind=Addon
    objectset.rio.cattle.io/owner-name: shop
    expect: works
---
apiVersion: batch/v1
kind: Job
metadata: {name: reset-database, uid: "1", annotations: {expect: notNeeded would run again}}
status: {conditions: [{type: Complete, status: "True"}]}
---
apiVersion: v1
kind: Secret
metadata:
  name: generated-password
  uid: "2"
  ownerReferences: [{apiVersion: a.test/v1, kind: Database, name: db, uid: "3", controller: true}]
  annotations: {expect: works}
stringData: {password: never-printed}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: odd
  uid: "4"
  annotations: {expect: "needsStep import '/data/a b;$(c)' odd -n default --size 5Gi"}
spec: {volumeName: pvc-4, accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: pvc-4
  annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path, expect: notNeeded new volume}
spec: {local: {path: "/data/a b;$(c)"}}
status: {phase: Bound}
---
apiVersion: v1
kind: Node
metadata: {name: public, annotations: {expect: "needsStep node-external-ip: 192.0.2.1"}}
status: {addresses: [{type: ExternalIP, address: 192.0.2.1}]}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: of-helm
  uid: "5"
  annotations: {expect: works}
  managedFields:
  - manager: helm
    operation: Apply
    apiVersion: v1
    fieldsType: FieldsV1
    fieldsV1: {"f:data": {"f:kept": {}, "f:dropped": {}}}
data: {kept: "1", dropped: "1", foreign: "1"}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: of-kubectl
  uid: "6"
  annotations:
    expect: works
    kubectl.kubernetes.io/last-applied-configuration: >
      {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "of-kubectl"},
      "data": {"kept": "1", "dropped": "1"}}
data: {kept: "1", dropped: "1", foreign: "1"}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: from-traefik, annotations: {expect: needsStep clusterd-routes}}
spec:
  podSelector: {matchLabels: {app: none}}
  ingress:
  - from: [{namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}}]
---
apiVersion: v1
kind: Secret
metadata: {name: tunnel, annotations: {expect: needsStep .data.url names Traefik's Service}}
stringData: {url: "http://never-printed@traefik.kube-system.svc:80"}
---
apiVersion: v1
kind: Service
metadata:
  name: second-address
  namespace: kube-system
  annotations: {expect: needsStep .spec.selector selects Traefik}
spec: {selector: {app.kubernetes.io/name: traefik}, ports: [{port: 80}]}
