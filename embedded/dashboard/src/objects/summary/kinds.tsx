// The sections of the Summary tab that belong to one kind.
import { Eye, EyeOff } from "lucide-react";
import { useState } from "react";
import { useList } from "@/api/hooks";
import { PODS } from "@/api/resources";
import type { ConfigMap, Container, Ingress, Node, Pod, Service } from "@/api/types";
import { formatBytes, formatCores, formatNumber, parseQuantity } from "@/format";
import { defineMessages } from "@/i18n";
import { Button, Card, Facts, Labels, Meter, ObjectLink, Table } from "@/ui";
import { common } from "../names";

const m = defineMessages({
  requested: ["Requested of allocatable", "已请求 / 可分配"],
  memory: ["Memory", "内存"],
  pods: ["Pods", "Pod"],
  taints: ["Taints", "污点"],
  ports: ["Ports", "端口"],
  port: ["Port", "端口"],
  targetPort: ["Target port", "目标端口"],
  nodePort: ["Node port", "节点端口"],
  rules: ["Rules", "规则"],
  host: ["Host", "主机"],
  path: ["Path", "路径"],
  backend: ["Backend", "后端"],
  show: ["Show", "显示"],
  hide: ["Hide", "隐藏"],
  binary: [(size: string) => `Binary data, ${size}`, (size: string) => `二进制数据，${size}`],
});

/** Returns what the scheduler reserves for a pod. */
function podRequest({ spec }: Pod, name: string): number {
  const request = (holder: Pick<Container, "resources"> | undefined) =>
    parseQuantity(holder?.resources?.requests?.[name]);
  let [sidecars, peak] = [0, 0];
  for (const container of spec?.initContainers ?? []) {
    peak = Math.max(peak, sidecars + request(container));
    if (container.restartPolicy === "Always") sidecars += request(container);
  }
  const running = (spec?.containers ?? []).reduce((sum, one) => sum + request(one), sidecars);
  const podLevel = request(spec as Pick<Container, "resources">);
  return (podLevel || Math.max(peak, running)) + parseQuantity(spec?.overhead?.[name]);
}

export function NodeResources({ node }: { node: Node }) {
  const { data } = useList(PODS, { fieldSelector: `spec.nodeName=${node.metadata.name}` });
  const pods = data?.filter(({ status }) => !["Succeeded", "Failed"].includes(status?.phase ?? ""));
  const usage = (name: string, format: (value: number) => string) => {
    const max = parseQuantity(node.status?.allocatable?.[name]);
    const value = pods?.reduce(
      (sum, pod) => sum + (name === "pods" ? 1 : podRequest(pod, name)),
      0,
    );
    return (
      <div className="allocation">
        <Meter value={value ?? 0} max={max} />
        {value === undefined ? "–" : format(value)} / {format(max)}
      </div>
    );
  };
  const taints = node.spec?.taints?.map(
    ({ key, value, effect }) => [`${key}${value ? `=${value}` : ""}:${effect}`, ""] as const,
  );
  return (
    <div className="grid">
      <Card title={m.requested}>
        <Facts
          items={[
            ["CPU", usage("cpu", formatCores)],
            [m.memory, usage("memory", formatBytes)],
            [m.pods, usage("pods", formatNumber)],
          ]}
        />
      </Card>
      {taints && (
        <Card title={m.taints}>
          <Labels labels={Object.fromEntries(taints)} />
        </Card>
      )}
    </div>
  );
}

export function ServicePorts({ service }: { service: Service }) {
  const ports = service.spec?.ports;
  if (!ports) return null;
  return (
    <Card flush title={m.ports}>
      <Table
        label={m.ports}
        rows={ports}
        rowKey={({ port, protocol }) => `${port}/${protocol}`}
        columns={[
          { title: common.name, cell: ({ name }) => name ?? "–" },
          { title: m.port, cell: ({ port, protocol }) => `${port}/${protocol}` },
          { title: m.targetPort, cell: ({ targetPort }) => targetPort },
          { title: m.nodePort, cell: ({ nodePort }) => nodePort ?? "–" },
        ]}
      />
    </Card>
  );
}

export function IngressRules({ ingress: { spec = {}, metadata } }: { ingress: Ingress }) {
  const rules = (spec.rules ?? []).flatMap(({ host = "*", http }) =>
    (http?.paths ?? []).map(({ path = "/", backend }) => ({ host, path, backend })),
  );
  if (spec.defaultBackend) rules.push({ host: "*", path: "*", backend: spec.defaultBackend });
  const link = (kind: string, name: string | undefined) =>
    name && <ObjectLink to={{ apiVersion: "v1", kind, namespace: metadata.namespace, name }} />;
  return (
    <Card flush title={m.rules}>
      <Table
        label={m.rules}
        rows={rules}
        rowKey={(rule) => String(rules.indexOf(rule))}
        columns={[
          { title: m.host, cell: ({ host }) => host },
          { title: m.path, cell: ({ path }) => <code>{path}</code> },
          {
            title: m.backend,
            cell: ({ backend: { service, resource } }) =>
              service ? (
                <>
                  {link("Service", service.name)}:{service.port?.number ?? service.port?.name}
                </>
              ) : (
                `${resource?.kind} ${resource?.name}`
              ),
          },
          {
            title: "TLS",
            cell: ({ host }) =>
              link("Secret", spec.tls?.find(({ hosts }) => hosts?.includes(host))?.secretName) ??
              "–",
          },
        ]}
      />
    </Card>
  );
}

function decodeBase64(encoded: string): string {
  const bytes = Uint8Array.from(atob(encoded), (character) => character.charCodeAt(0));
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    return m.binary(formatBytes(bytes.length));
  }
}

function DataEntry({ name, text, isSecret }: { name: string; text: string; isSecret: boolean }) {
  const [isShown, setShown] = useState(!isSecret);
  const toggle = (
    <Button variant="ghost" icon={isShown ? EyeOff : Eye} onClick={() => setShown(!isShown)}>
      {isShown ? m.hide : m.show}
    </Button>
  );
  return (
    <Card title={name} actions={isSecret && toggle}>
      <pre className="code-block">{isShown ? text || " " : "••••••••"}</pre>
    </Card>
  );
}

/** Shows the entries of a ConfigMap or Secret. */
export function DataEntries({
  object: { kind, data = {}, binaryData = {} },
}: {
  object: ConfigMap;
}) {
  const isSecret = kind === "Secret";
  return Object.entries({ ...data, ...binaryData }).map(([name, value]) => (
    <DataEntry
      key={name}
      name={name}
      isSecret={isSecret}
      text={isSecret || Object.hasOwn(binaryData, name) ? decodeBase64(value ?? "") : value}
    />
  ));
}
