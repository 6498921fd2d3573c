// The containers of a pod or pod template.
import type { ContainerState, EnvVar, Probe, Volume } from "kubernetes-types/core/v1";
import type { ReactNode } from "react";
import type { Container, ContainerStatus, Pod, PodSpec } from "@/api/types";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { statusTone, stopReason } from "@/status";
import { Badge, Card, Facts, ObjectLink } from "@/ui";
import { maskedValue } from "../variables";

const m = defineMessages({
  container: ["Container", "容器"],
  init: ["Init container", "Init 容器"],
  ephemeral: ["Ephemeral container", "临时容器"],
  running: ["Running", "运行中"],
  notReady: ["Not ready", "未就绪"],
  image: ["Image", "镜像"],
  state: ["State", "状态"],
  lastState: ["Last exit", "上次退出"],
  restarts: ["Restarts", "重启次数"],
  command: ["Command", "命令"],
  ports: ["Ports", "端口"],
  requests: ["Requests", "资源请求"],
  limits: ["Limits", "资源限制"],
  startup: ["Startup probe", "启动探针"],
  readiness: ["Readiness probe", "就绪探针"],
  liveness: ["Liveness probe", "存活探针"],
  environment: ["Environment", "环境变量"],
  mounts: ["Mounts", "挂载"],
  since: [(time: string) => `Running since ${time}`, (time: string) => `自 ${time} 起运行`],
  exitCode: [(code: number) => `exit code ${code}`, (code: number) => `退出码 ${code}`],
});

function describeState({ running, waiting, terminated }: ContainerState = {}): string {
  if (running) return m.since(formatTime(running.startedAt));
  if (!terminated) return waiting?.message ?? waiting?.reason ?? "";
  const { reason, exitCode, finishedAt, message } = terminated;
  return [reason, m.exitCode(exitCode), finishedAt && formatTime(finishedAt), message]
    .filter(Boolean)
    .join(" · ");
}

function describeProbe({ httpGet, tcpSocket, grpc, exec }: Probe = {}): string | undefined {
  if (httpGet) return `GET :${httpGet.port}${httpGet.path ?? "/"}`;
  if (tcpSocket) return `TCP :${tcpSocket.port}`;
  return grpc ? `gRPC :${grpc.port}` : exec?.command?.join(" ");
}

function describeQuantities(quantities: Record<string, string> = {}): string {
  return Object.entries(quantities)
    .map((pair) => pair.join(" "))
    .join(" · ");
}

type LinkTo = (kind: string, name: string | undefined) => ReactNode;

function variableValue({ name, value, valueFrom = {} }: EnvVar, link: LinkTo): ReactNode {
  const { secretKeyRef, configMapKeyRef, fieldRef, resourceFieldRef } = valueFrom;
  const reference = secretKeyRef ?? configMapKeyRef;
  if (value) return maskedValue(name, value);
  if (!reference) return fieldRef?.fieldPath ?? resourceFieldRef?.resource;
  return (
    <>
      {link(secretKeyRef ? "Secret" : "ConfigMap", reference.name)} ({reference.key})
    </>
  );
}

function volumeSource(volume: Volume | undefined, link: LinkTo): ReactNode {
  if (volume?.configMap) return link("ConfigMap", volume.configMap.name);
  if (volume?.secret) return link("Secret", volume.secret.secretName);
  if (volume?.persistentVolumeClaim)
    return link("PersistentVolumeClaim", volume.persistentVolumeClaim.claimName);
  return Object.keys(volume ?? {}).find((key) => key !== "name");
}

function StateBadge({ status }: { status: ContainerStatus }) {
  const reason = stopReason(status);
  if (reason) return <Badge tone={statusTone(reason)}>{reason}</Badge>;
  return <Badge tone={status.ready ? "ok" : "warn"}>{status.ready ? m.running : m.notReady}</Badge>;
}

interface Props {
  spec: PodSpec;
  namespace: string | undefined;
  status: Pod["status"];
}

export function Containers({ spec, namespace, status }: Props) {
  const link: LinkTo = (kind, name = "") => (
    <>
      {kind} <ObjectLink to={{ apiVersion: "v1", kind, namespace, name }} />
    </>
  );
  const cards = (role: string, containers: Container[] = [], statuses: ContainerStatus[] = []) =>
    containers.map((container) => {
      const own = statuses.find(({ name }) => name === container.name);
      return (
        <Card
          key={container.name}
          title={
            <>
              <span className="muted">{role}</span> {container.name}
            </>
          }
          actions={own && <StateBadge status={own} />}
        >
          <Facts items={containerFacts(container, own, spec.volumes ?? [], link)} />
        </Card>
      );
    });
  return (
    <div className="grid">
      {cards(m.init, spec.initContainers, status?.initContainerStatuses)}
      {cards(m.container, spec.containers, status?.containerStatuses)}
      {cards(m.ephemeral, spec.ephemeralContainers, status?.ephemeralContainerStatuses)}
    </div>
  );
}

function containerFacts(
  container: Container,
  status: ContainerStatus | undefined,
  volumes: Volume[],
  link: LinkTo,
): [string, ReactNode][] {
  const { image, command = [], args = [], ports, resources, env = [], envFrom = [] } = container;
  const code = (text: string | undefined) => text && <code>{text}</code>;
  const lines = (items: ReactNode[] = []) =>
    items.length > 0 && items.map((item, index) => <div key={index}>{item}</div>);
  const variables = [
    ...envFrom.map(({ secretRef, configMapRef }) =>
      link(secretRef ? "Secret" : "ConfigMap", (secretRef ?? configMapRef)?.name),
    ),
    ...env.map((variable) => (
      <code>
        {variable.name}={variableValue(variable, link)}
      </code>
    )),
  ];
  const mounts = container.volumeMounts?.map(({ name, mountPath }) => (
    <>
      {code(mountPath)}{" "}
      <span className="muted">
        {volumeSource(
          volumes.find((volume) => volume.name === name),
          link,
        ) ?? name}
      </span>
    </>
  ));
  return [
    [m.image, code(image)],
    [m.state, describeState(status?.state)],
    [m.lastState, describeState(status?.lastState)],
    [m.restarts, status?.restartCount],
    [
      m.command,
      code(
        [...command, ...args]
          .map((word) => (/\s/.test(word) ? JSON.stringify(word) : word))
          .join(" "),
      ),
    ],
    [
      m.ports,
      ports
        ?.map(
          (port) =>
            `${port.containerPort}/${port.protocol ?? "TCP"}${port.name ? ` (${port.name})` : ""}`,
        )
        .join(", "),
    ],
    [m.requests, describeQuantities(resources?.requests)],
    [m.limits, describeQuantities(resources?.limits)],
    [m.startup, code(describeProbe(container.startupProbe))],
    [m.readiness, code(describeProbe(container.readinessProbe))],
    [m.liveness, code(describeProbe(container.livenessProbe))],
    [m.environment, lines(variables)],
    [m.mounts, lines(mounts)],
  ];
}
