// Objects for unit tests.
import type { KubeObject, Pod } from "@/api/types";

export const CREATED = "2026-01-01T00:00:00Z";

export function object(
  apiVersion: string,
  kind: string,
  name: string,
  fields: object = {},
  metadata: object = {},
): KubeObject {
  const identity = {
    name,
    namespace: kind === "Node" ? undefined : "shop",
    uid: `${kind}-${name}`,
    creationTimestamp: CREATED,
  };
  return { apiVersion, kind, metadata: { ...identity, ...metadata }, ...fields };
}

/** Returns a pod of the Deployment `app`. Without `container`, its one container is running and ready. */
export function pod(
  app: string,
  suffix: string,
  node: string | undefined,
  container?: object,
  status: object = {},
): Pod {
  const owner = { apiVersion: "apps/v1", kind: "ReplicaSet", name: `${app}-abc`, controller: true };
  const fields = {
    spec: {
      nodeName: node,
      containers: [{ name: "app", image: "app:v2", resources: { limits: { memory: "64Mi" } } }],
    },
    status: {
      phase: "Running",
      conditions: [{ type: "Ready", status: container ? "False" : "True" }],
      containerStatuses: [
        { name: "app", ready: !container, restartCount: 0, state: { running: {} }, ...container },
      ],
      ...status,
    },
  };
  return object("v1", "Pod", `${app}-abc-${suffix}`, fields, {
    labels: { app, "pod-template-hash": "abc" },
    ownerReferences: [owner],
  });
}

export function service(name: string, app: string): KubeObject {
  return object("v1", "Service", name, { spec: { type: "ClusterIP", selector: { app } } });
}

export function ingress(name: string, ...services: string[]): KubeObject {
  const paths = services.map((backend) => ({
    backend: { service: { name: backend, port: { number: 80 } } },
  }));
  return object("networking.k8s.io/v1", "Ingress", name, {
    spec: { rules: [{ http: { paths } }] },
    status: { loadBalancer: { ingress: [{ ip: "192.0.2.1" }] } },
  });
}
