// Starting points for new objects.
import { type Resource, apiVersionOf, resourceId } from "@/api/resources";
import { toYaml } from "./yaml";

const NAME = "example";
const labels = { app: NAME };
const server = {
  name: "web",
  image: "nginx:stable",
  ports: [{ containerPort: 80 }],
  resources: { requests: { cpu: "50m", memory: "64Mi" } },
};
const workload = {
  selector: { matchLabels: labels },
  template: { metadata: { labels }, spec: { containers: [server] } },
};
const task = { name: "task", image: "busybox", command: ["echo", "hello"] };
const job = { template: { spec: { restartPolicy: "Never", containers: [task] } } };
const route = {
  path: "/",
  pathType: "Prefix",
  backend: { service: { name: NAME, port: { number: 80 } } },
};

/** The fields other than the type and the metadata, by resource. */
export const TEMPLATES: Record<string, object> = {
  "deployments.apps": { spec: { replicas: 2, ...workload } },
  "statefulsets.apps": { spec: { replicas: 1, serviceName: NAME, ...workload } },
  "daemonsets.apps": { spec: workload },
  "jobs.batch": { spec: job },
  "cronjobs.batch": { spec: { schedule: "0 * * * *", jobTemplate: { spec: job } } },
  pods: { spec: { containers: [server] } },
  services: { spec: { selector: labels, ports: [{ port: 80 }] } },
  "ingresses.networking.k8s.io": {
    spec: { rules: [{ host: "example.com", http: { paths: [route] } }] },
  },
  configmaps: { data: { key: "value" } },
  secrets: { stringData: { key: "value" } },
  persistentvolumeclaims: {
    spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } },
  },
  namespaces: {},
};

export function template(resource: Resource | undefined): string {
  if (!resource) return "";
  const head = {
    apiVersion: apiVersionOf(resource),
    kind: resource.kind,
    metadata: { name: NAME },
  };
  return toYaml({ ...head, ...TEMPLATES[resourceId(resource)] });
}
