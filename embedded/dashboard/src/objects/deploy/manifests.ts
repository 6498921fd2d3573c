// Turns the fields of the deploy form into a Deployment and the objects around it.
import {
  DEPLOYMENTS,
  INGRESSES,
  PVCS,
  type Resource,
  SECRETS,
  SERVICES,
  apiVersionOf,
} from "@/api/resources";
import { defineMessages } from "@/i18n";

/** Selects the pods of one Deployment. The label `app` would also select those of an older workload. */
const DEPLOYMENT_LABEL = "clusterd.io/deployment";
const ESCAPES: Record<string, string> = { n: "\n", r: "\r", t: "\t", '"': '"', "\\": "\\" };

const m = defineMessages({
  badVariable: [
    (line: number) => `Line ${line} of the environment variables is not of the form NAME=value.`,
    (line: number) => `环境变量的第 ${line} 行不是 NAME=value 的形式。`,
  ],
  badSecret: [
    (line: number) => `Line ${line} of the secret variables is not of the form NAME=value.`,
    (line: number) => `机密变量的第 ${line} 行不是 NAME=value 的形式。`,
  ],
});

export interface Volume {
  source: "new" | "claim" | "secret";
  /** The size of a new claim. */
  gibibytes: string;
  /** The existing claim or Secret. */
  name: string;
  path: string;
}

export interface Application {
  name: string;
  namespace: string;
  image: string;
  replicas: string;
  environment: string;
  secretVariables: string;
  /** An existing Secret whose keys become variables. */
  variablesFrom: string;
  /** The limits. An empty one is not set. */
  mebibytes: string;
  cores: string;
  volumes: Volume[];
  /** Without it there is no Service, and no Ingress. */
  port: string;
  /** Without it there is no Ingress. */
  host: string;
  ingressClass: string;
  certificate: "none" | "automatic" | "secret";
  secret: string;
  /** Whether an older Service selects `app: NAME`, and so would send its requests to the new pods. */
  isAppLabelTaken: boolean;
}

export const BLANK: Application = {
  name: "",
  namespace: "",
  image: "",
  replicas: "1",
  environment: "",
  secretVariables: "",
  variablesFrom: "",
  mebibytes: "",
  cores: "",
  volumes: [],
  port: "",
  host: "",
  ingressClass: "",
  certificate: "none",
  secret: "",
  isAppLabelTaken: false,
};

export interface Planned {
  resource: Resource<unknown>;
  manifest: { apiVersion: string; kind: string; metadata: { name: string } };
}

interface Variable {
  name: string;
  value: string;
}

/** Reads a value as a `.env` file has it: in quotes or not, and perhaps before a comment. */
function parseValue(text: string): string {
  const [, single, double] = /^\s*(?:'([^']*)'|"((?:[^"\\]|\\.)*)")\s*(?:#.*)?$/.exec(text) ?? [];
  const unescaped = double?.replace(
    /\\(.)/g,
    (escape, letter: string) => ESCAPES[letter] ?? escape,
  );
  return single ?? unescaped ?? text.replace(/\s#.*/, "").trim();
}

/** Reads lines of `NAME=value`, each of which may begin with `export`. */
function parseVariables(text: string, complaint: (line: number) => string): Variable[] {
  return text.split(/\r?\n/).flatMap((line, index) => {
    if (/^\s*(#|$)/.test(line)) return [];

    const [, name, value = ""] = /^\s*(?:export\s+)?([^\s=]+)=(.*)$/.exec(line) ?? [];
    if (!name) throw new Error(complaint(index + 1));
    return [{ name, value: parseValue(value) }];
  });
}

export function parseEnvironment(text: string): Variable[] {
  // Kubernetes would expand $(NAME), and turn $$ into $. It leaves the values of a Secret alone.
  return parseVariables(text, m.badVariable).map(({ name, value }) => ({
    name,
    value: value.replace(/\$(?=[$(])/g, "$$$$"),
  }));
}

export function hasClaim({ volumes }: Application): boolean {
  return volumes.some(({ source }) => source !== "secret");
}

function volumeName(index: number): string {
  return `volume-${index + 1}`;
}

function newClaimName({ name }: Application, index: number): string {
  return `${name}-${volumeName(index)}`;
}

function podVolumes(application: Application) {
  return application.volumes.map(({ source, name }, index) => {
    if (source === "secret") return { name: volumeName(index), secret: { secretName: name } };

    const claimName = source === "new" ? newClaimName(application, index) : name;
    return { name: volumeName(index), persistentVolumeClaim: { claimName } };
  });
}

function deploymentSpec(application: Application, newSecret: string | undefined) {
  const { name, image, replicas, environment, port, cores, mebibytes, volumes } = application;
  const selector = { [DEPLOYMENT_LABEL]: name };
  const labels = application.isAppLabelTaken ? selector : { app: name, ...selector };
  const secrets = [application.variablesFrom, newSecret].filter(Boolean);
  const limits = {
    cpu: cores || undefined,
    memory: mebibytes ? `${Number(mebibytes)}Mi` : undefined,
  };

  const container = {
    name,
    image: image.trim(),
    env: parseEnvironment(environment),
    envFrom: secrets.map((secret) => ({ secretRef: { name: secret } })),
    resources: { limits },
    volumeMounts: volumes.map(({ path }, index) => ({ name: volumeName(index), mountPath: path })),
  };

  // With the probe, a wrong port shows as a pod that is not ready, and a rollout loses no request.
  const listener = port && {
    ports: [{ containerPort: Number(port) }],
    readinessProbe: { tcpSocket: { port: Number(port) }, periodSeconds: 5 },
  };

  return {
    replicas: Number(replicas),
    selector: { matchLabels: selector },
    // A rolling update would start a second database on the same files.
    strategy: hasClaim(application) ? { type: "Recreate" } : undefined,
    template: {
      metadata: { labels },
      spec: { containers: [{ ...container, ...listener }], volumes: podVolumes(application) },
    },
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

function plan(
  { name, namespace }: Application,
  resource: Resource<unknown>,
  fields: object,
  ownMetadata: { name?: string; annotations?: object } = {},
): Planned {
  const metadata = { name, namespace, labels: { app: name }, ...ownMetadata };
  const manifest = { apiVersion: apiVersionOf(resource), kind: resource.kind, metadata, ...fields };
  return { resource, manifest };
}

function planSecret(application: Application): Planned | undefined {
  const variables = parseVariables(application.secretVariables, m.badSecret);
  if (variables.length === 0) return undefined;

  const stringData = Object.fromEntries(variables.map(({ name, value }) => [name, value]));
  return plan(application, SECRETS, { stringData }, { name: `${application.name}-env` });
}

function planClaims(application: Application): Planned[] {
  return application.volumes.flatMap(({ source, gibibytes }, index) => {
    if (source !== "new") return [];

    const resources = { requests: { storage: `${Number(gibibytes)}Gi` } };
    const spec = { accessModes: ["ReadWriteOnce"], resources };
    return plan(application, PVCS, { spec }, { name: newClaimName(application, index) });
  });
}

/** Returns the objects in the order of their creation: each after those that it needs. */
export function planApplication(application: Application): Planned[] {
  const { name, port, host, certificate } = application;
  const objects = planClaims(application);

  const secret = planSecret(application);
  if (secret) objects.push(secret);

  const deployment = deploymentSpec(application, secret?.manifest.metadata.name);
  objects.push(plan(application, DEPLOYMENTS, { spec: deployment }));
  if (!port) return objects;

  const service = { selector: { [DEPLOYMENT_LABEL]: name }, ports: [{ port: Number(port) }] };
  objects.push(plan(application, SERVICES, { spec: service }));
  if (!host) return objects;

  const annotations =
    certificate === "automatic" ? { "kubernetes.io/tls-acme": "true" } : undefined;
  objects.push(plan(application, INGRESSES, { spec: ingressSpec(application) }, { annotations }));
  return objects;
}
