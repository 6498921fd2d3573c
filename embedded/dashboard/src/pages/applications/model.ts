// The applications that the server finds, as src/model/finding.rs defines them. The server also
// decides their health, which the dashboard only shows.
import { defineMessages } from "@/i18n";
import type { ObjectRef } from "@/router";
import type { Verdict } from "@/status";
import { type Finding, type Report, verdictOf } from "../diagnosis/model";

const m = defineMessages({
  healthy: ["Healthy", "正常"],
  unknown: ["Not fully checked", "未完全检查"],
  starting: ["Starting", "正在启动"],
  stopped: ["Stopped", "已停止"],
});

export const kindNames = defineMessages({
  stack: ["Compose stack", "Compose 应用栈"],
  helm: ["Helm release", "Helm 发布"],
  labels: ["Kubernetes objects", "Kubernetes 对象"],
});

export interface Site {
  url: string;
  route: ObjectRef;
}

export interface PublishedPort {
  port: number;
  protocol: string;
  /** Missing for a port on the addresses of nodes. */
  address?: string;
}

export interface Application {
  kind: keyof typeof kindNames;
  namespace: string;
  name: string;
  objects: ObjectRef[];
  /** The ConfigMaps and Secrets that its workloads refer to. */
  configuration?: ObjectRef[];
  sites: Site[];
  ports?: PublishedPort[];
  /** Missing if it has been deleted. */
  mainWorkload?: ObjectRef;
  health?: "broken" | "degraded" | "stopped" | "starting" | "healthy" | "unknown";
  /** Positions among the report's findings. The first is the cause of its health. */
  problems?: number[];
}

export interface ApplicationReport extends Report {
  /** A member of a federation may run a release that lists none. */
  applications?: Application[];
  applicationsOmitted?: number;
  hasAutomaticCertificates?: boolean;
}

export function applicationPath({
  namespace,
  kind,
  name,
}: Pick<Application, "namespace" | "kind" | "name">): string {
  return `/applications/${[namespace, kind, name].map(encodeURIComponent).join("/")}`;
}

/** Stands in for a stack that has no objects yet, and which the server therefore does not list. */
export function emptyStack(namespace: string, name: string): Application {
  return { kind: "stack", namespace, name, objects: [], sites: [] };
}

/** Returns the address if a browser may open it: HTTP or HTTPS, and no wildcard. */
export function webUrl({ url }: Site): URL | undefined {
  if (!/^https?:\/\/[^/*]+(\/|$)/.test(url)) return undefined;
  try {
    return new URL(url);
  } catch {
    return undefined;
  }
}

export function hostOf({ url }: Site): string {
  return /^\w+:\/\/([^/:]*)/.exec(url)?.[1] ?? url;
}

/** Returns the application's problems. The first is the cause of its health. */
export function problemsOf({ problems = [] }: Application, { findings }: Report): Finding[] {
  return problems.flatMap((position) => findings[position] ?? []);
}

/** Words the server's verdict. A report that could not be refreshed is `isStale`, and is never green. */
export function healthBadge(application: Application, report: Report, isStale: boolean): Verdict {
  const { health } = application;
  const [cause] = problemsOf(application, report);

  if (cause) return verdictOf(cause);
  if (health === "stopped") return { text: m.stopped, tone: "muted" };
  if (health === "starting") return { text: m.starting, tone: "info" };
  if (health === "healthy" && !isStale) return { text: m.healthy, tone: "ok" };
  return { text: m.unknown, tone: "muted" };
}
