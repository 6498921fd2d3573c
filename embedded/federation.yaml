# The definitions of federation.clusterd.io, and the roles for its policies.
apiVersion: v1
kind: List
items:
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: propagationpolicies.federation.clusterd.io}
  spec:
    group: federation.clusterd.io
    scope: Namespaced
    names: {kind: PropagationPolicy, plural: propagationpolicies, singular: propagationpolicy, shortNames: [pp]}
    versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
      - &ready {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
      - {name: Replicas, type: string, jsonPath: .spec.replicas}
      - {name: Selected, type: integer, jsonPath: .status.selected}
      - &age {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      - &message {name: Message, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].message'}
      schema:
        openAPIV3Schema:
          description: PropagationPolicy copies objects of its namespace to clusters.
          type: object
          required: [spec]
          properties:
            spec:
              description: The objects, the clusters, and how replicas are shared between them.
              type: object
              required: [resources]
              x-kubernetes-validations:
              - rule: "!has(self.weights) || self.replicas == 'Weighted'"
                message: "weights need replicas: Weighted"
              properties:
                resources: &resources
                  description: The policy applies to the objects of its namespace that match any entry.
                  type: array
                  minItems: 1
                  maxItems: 64
                  items:
                    type: object
                    required: [apiVersion, kind]
                    properties:
                      apiVersion:
                        description: The group and version, such as apps/v1.
                        type: string
                        maxLength: 317
                        pattern: '^([a-z0-9.-]+/)?[a-z0-9-]+$'
                      kind: {description: 'The kind, such as Deployment.', type: string, minLength: 1, maxLength: 63}
                      name: {description: 'The name of the object. Without it, any name matches.', type: string, maxLength: 253}
                      labelSelector:
                        description: Selects objects by label. Without it, any labels match.
                        type: object
                        x-kubernetes-map-type: atomic
                        properties: &selector
                          matchLabels:
                            description: Labels that must all be present with these values.
                            type: object
                            maxProperties: 64
                            additionalProperties: {type: string, maxLength: 63}
                          matchExpressions:
                            description: Requirements that must all hold.
                            type: array
                            maxItems: 64
                            items:
                              type: object
                              required: [key, operator]
                              x-kubernetes-validations:
                              - rule: "(self.operator == 'In' || self.operator == 'NotIn') == (has(self.values) && size(self.values) > 0)"
                                message: In and NotIn need values, and Exists and DoesNotExist take none
                              properties:
                                key: {description: The key of a label., type: string, minLength: 1, maxLength: 317}
                                operator:
                                  description: How the label is compared with the values.
                                  type: string
                                  enum: [In, NotIn, Exists, DoesNotExist]
                                values:
                                  description: The values for In and NotIn.
                                  type: array
                                  maxItems: 1024
                                  items: {type: string, maxLength: 63}
                clusterSelector: &clusterSelector
                  description: >-
                    Selects Clusters by label. Each Cluster also matches federation.clusterd.io/name with its name.
                    Without a selector, all Clusters match, the hub included.
                  type: object
                  x-kubernetes-map-type: atomic
                  properties: *selector
                replicas:
                  description: >-
                    Duplicated runs all replicas in each cluster. Weighted divides them by the weights, and
                    FreeCapacity by the number of replicas for which each cluster has room.
                  type: string
                  enum: [Duplicated, Weighted, FreeCapacity]
                  default: Duplicated
                weights:
                  description: The first entry that matches a cluster gives its weight. Other clusters have weight 1.
                  type: array
                  maxItems: 256
                  items:
                    type: object
                    required: [weight]
                    properties:
                      clusterSelector: *clusterSelector
                      weight: {description: The relative share of each matching cluster., type: integer, minimum: 0, maximum: 1000000}
                rollout:
                  description: >-
                    AllAtOnce sends a change to all clusters. ClusterByCluster sends it in the order of the
                    clusters' names, each time after the rollout has finished, and stops at a failure.
                  type: string
                  enum: [AllAtOnce, ClusterByCluster]
                  default: AllAtOnce
                failoverSeconds:
                  description: How long a cluster may be lost before its replicas move to the others.
                  type: integer
                  minimum: 0
                  maximum: 31536000
                  default: 300
            status:
              description: The result of the policy.
              type: object
              properties:
                observedGeneration: {description: The generation that this status describes., type: integer}
                selected: {description: The number of objects that the policy selects., type: integer}
                conditions: &conditions
                  description: The Ready condition.
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: {description: The name of the condition., type: string}
                      status: {description: Whether it holds., type: string, enum: ['True', 'False', Unknown]}
                      reason: {description: The cause as one word., type: string}
                      message: {description: The cause as a sentence., type: string}
                      lastTransitionTime: {description: When the status last changed., type: string, format: date-time}
                      observedGeneration: {description: The generation that the condition describes., type: integer}
                problems:
                  description: Objects that are not placed as the policy asks.
                  type: array
                  items:
                    type: object
                    properties:
                      object: {description: The kind and name of the object., type: string}
                      cluster: {description: 'The cluster, if the problem concerns one.', type: string}
                      reason: {description: The cause as one word., type: string}
                      message: {description: The cause as a sentence., type: string}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: overridepolicies.federation.clusterd.io}
  spec:
    group: federation.clusterd.io
    scope: Namespaced
    names: {kind: OverridePolicy, plural: overridepolicies, singular: overridepolicy, shortNames: [op]}
    versions:
    - name: v1alpha1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          description: OverridePolicy patches the copies of propagated objects for some members.
          type: object
          required: [spec]
          properties:
            spec:
              description: The objects and their patches.
              type: object
              required: [resources, overrides]
              properties:
                resources: *resources
                overrides:
                  description: Applied in order. Several policies are applied in the order of their names.
                  type: array
                  minItems: 1
                  maxItems: 256
                  items:
                    type: object
                    required: [patch]
                    properties:
                      clusterSelector: *clusterSelector
                      patch:
                        description: A JSON patch (RFC 6902).
                        type: array
                        minItems: 1
                        maxItems: 64
                        items:
                          type: object
                          required: [op, path]
                          anyOf:
                          - required: [value]
                          - properties: {op: {enum: [remove]}}
                          properties:
                            op: {description: The operation., type: string, enum: [add, replace, remove]}
                            path:
                              description: A JSON pointer, such as /spec/template/spec/containers/0/image.
                              type: string
                              maxLength: 1024
                              pattern: '^/'
                            value: {description: The value for add and replace., x-kubernetes-preserve-unknown-fields: true}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: clusters.federation.clusterd.io}
  spec:
    group: federation.clusterd.io
    scope: Cluster
    names: {kind: Cluster, plural: clusters, singular: cluster}
    versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
      - *ready
      - {name: Version, type: string, jsonPath: .status.version}
      - {name: Nodes, type: integer, jsonPath: .status.nodes}
      - {name: CPU, type: string, jsonPath: .status.allocatable.cpu}
      - {name: Memory, type: string, jsonPath: .status.allocatable.memory}
      - *age
      - {name: Server, type: string, priority: 1, jsonPath: .status.server}
      - *message
      schema:
        openAPIV3Schema:
          description: Cluster is a member of the federation, or the hub itself. `clusterd ctl cluster join` creates it.
          type: object
          properties:
            metadata:
              type: object
              properties:
                name: {type: string, maxLength: 63, pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$'}
            spec:
              description: The address and the credential are in the Secret kube-system/federation-member-NAME.
              type: object
              default: {}
              properties:
                hub:
                  description: Whether this Cluster is the hub itself, which needs no credential.
                  type: boolean
                  default: false
                  x-kubernetes-validations:
                  - {rule: self == oldSelf, message: field is immutable}
                deleteWorkloads:
                  description: Whether deleting this Cluster deletes the objects that were propagated to it.
                  type: boolean
            status:
              description: What the hub last saw of the cluster.
              type: object
              properties:
                conditions: *conditions
                id: {description: The UID of the cluster's kube-system namespace., type: string}
                server: {description: The URL of the cluster's API server., type: string}
                version: {description: The cluster's Kubernetes version., type: string}
                nodes: {description: The number of nodes., type: integer}
                readyNodes: {description: The number of ready nodes., type: integer}
                allocatable:
                  description: The capacity of the nodes that are ready, schedulable and not tainted against new pods.
                  type: object
                  properties: &amounts
                    cpu: {description: Processor cores., type: string}
                    memory: {description: Bytes of memory., type: string}
                    pods: {description: The number of pods., type: string}
                requested:
                  description: The requests of the pods on those nodes.
                  type: object
                  properties: *amounts
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  metadata:
    name: clusterd:federation:view
    labels: {rbac.authorization.k8s.io/aggregate-to-view: 'true'}
  rules:
  - apiGroups: [federation.clusterd.io]
    resources: [propagationpolicies, overridepolicies]
    verbs: [get, list, watch]
# Not part of `edit`: using other clusters is a right that an administrator grants.
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  metadata:
    name: clusterd:federation:edit
  rules:
  - apiGroups: [federation.clusterd.io]
    resources: [propagationpolicies, overridepolicies]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
