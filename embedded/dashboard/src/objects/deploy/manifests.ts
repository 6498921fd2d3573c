// Turns the fields of the deploy form into a Deployment, a Service and an Ingress.
import { DEPLOYMENTS, INGRESSES, type Resource, SERVICES, apiVersionOf } from "@/api/resources";
import { defineMessages } from "@/i18n";

const m = defineMessages({
  badVariable: [
    (line: number) => `Line ${line} of the environment variables is not of the form NAME=value.`,
    (line: number) => `环境变量的第 ${line} 行不是 NAME=value 的形式。`,
  ],
});

export interface Application {
  name: string;
  namespace: string;
  image: string;
  replicas: string;
  environment: string;
  /** Without it there is no Service, and no Ingress. */
  port: string;
  /** Without it there is no Ingress. */
  host: string;
  ingressClass: string;
  certificate: "none" | "automatic" | "secret";
  secret: string;
}

export interface Planned {
  resource: Resource<unknown>;
  manifest: object;
}

/** Reads lines of `NAME=value`, as `docker run --env-file` does. */
export function parseEnvironment(text: string): { name: string; value: string }[] {
  return text.split(/\r?\n/).flatMap((line, index) => {
    if (/^\s*(#|$)/.test(line)) return [];

    const [, name, value = ""] = /^\s*([^\s=]+)=(.*)$/.exec(line) ?? [];
    if (!name) throw new Error(m.badVariable(index + 1));

    // Kubernetes would expand $(NAME), and turn $$ into $.
    return [{ name, value: value.replace(/\$(?=[$(])/g, "$$$$") }];
  });
}

function deploymentSpec({ name, image, replicas, environment, port }: Application) {
  const labels = { app: name };
  const container = { name, image: image.trim(), env: parseEnvironment(environment) };

  // With the probe, a wrong port shows as a pod that is not ready, and a rollout loses no request.
  const listener = port && {
    ports: [{ containerPort: Number(port) }],
    readinessProbe: { tcpSocket: { port: Number(port) }, periodSeconds: 5 },
  };

  return {
    replicas: Number(replicas),
    selector: { matchLabels: labels },
    template: { metadata: { labels }, spec: { containers: [{ ...container, ...listener }] } },
  };
}

function ingressSpec({ name, port, host, ingressClass, certificate, secret }: Application) {
  const backend = { service: { name, port: { number: Number(port) } } };
  const secretName = certificate === "secret" ? secret : `${name}-tls`;

  return {
    ingressClassName: ingressClass || undefined,
    rules: [{ host, http: { paths: [{ path: "/", pathType: "Prefix", backend }] } }],
    tls: certificate === "none" ? undefined : [{ hosts: [host], secretName }],
  };
}

export function planApplication(application: Application): Planned[] {
  const { name, namespace, port, host, certificate } = application;
  const planned = (resource: Resource<unknown>, spec: object, annotations?: object) => {
    const metadata = { name, namespace, labels: { app: name }, annotations };
    const manifest = { apiVersion: apiVersionOf(resource), kind: resource.kind, metadata, spec };
    return { resource, manifest };
  };

  const deployment = planned(DEPLOYMENTS, deploymentSpec(application));
  if (!port) return [deployment];

  const service = planned(SERVICES, { selector: { app: name }, ports: [{ port: Number(port) }] });
  if (!host) return [deployment, service];

  const annotations =
    certificate === "automatic" ? { "kubernetes.io/tls-acme": "true" } : undefined;
  return [deployment, service, planned(INGRESSES, ingressSpec(application), annotations)];
}
