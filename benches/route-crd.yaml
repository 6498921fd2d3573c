# The custom resource that apiserver.py creates: five CEL rules, one of them on each list item.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: routes.bench.example.com}
spec:
  group: bench.example.com
  scope: Namespaced
  names: {kind: Route, plural: routes}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [host, min, max, backends]
            x-kubernetes-validations:
            - rule: self.min <= self.max
            - rule: self.host.matches('^[a-z0-9-]+([.][a-z0-9-]+)*$')
            - rule: self.backends.all(a, self.backends.exists_one(b, a.name == b.name))
            - rule: self.backends.map(b, b.weight).sum() == 100
            properties:
              host: {type: string, maxLength: 253}
              min: {type: integer}
              max: {type: integer}
              backends:
                type: array
                maxItems: 16
                items:
                  type: object
                  required: [name, weight]
                  x-kubernetes-validations:
                  - rule: self.kind != 'Service' || has(self.port)
                  properties:
                    kind: {type: string, default: Service, enum: [Service, Bucket]}
                    name: {type: string, maxLength: 63}
                    port: {type: integer, minimum: 1, maximum: 65535}
                    weight: {type: integer}
