// The applications that the server finds, and their health. The dashboard groups nothing itself.
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import type { ObjectRef } from "@/router";
import type { Verdict } from "@/status";
import { type Finding, type Report, isProblem, keysOf, verdictOf } from "../diagnosis/model";
import { refKey } from "../shared/pods";
import { replicaCounts } from "../shared/replicas";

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

export interface Application {
  kind: keyof typeof kindNames;
  namespace: string;
  name: string;
  objects: ObjectRef[];
  sites: Site[];
}

export interface ApplicationReport extends Report {
  /** Missing if the master runs an older release. */
  applications?: Application[];
  applicationsOmitted?: number;
  hasAutomaticCertificates?: boolean;
}

/** These notes of a report are about risks, or about objects that the user cannot see anyway. */
const HARMLESS_GAP = /^risks\b|^alert receivers|you may not list|^alerts: .*(disabled|not find)/;

export function applicationPath({
  namespace,
  kind,
  name,
}: Pick<Application, "namespace" | "kind" | "name">): string {
  return `/applications/${[namespace, kind, name].map(encodeURIComponent).join("/")}`;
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

/** Returns the application's problems, the most urgent first. */
export function problemsOf({ objects }: Application, { findings }: Report): Finding[] {
  const own = new Set(objects.map(refKey));
  return findings
    .filter((finding) => isProblem(finding) && keysOf(finding).some((key) => own.has(key)))
    .sort((a, b) => Number(b.severity === "broken") - Number(a.severity === "broken"));
}

function isFullyChecked({ namespace, sites }: Application, report: Report): boolean {
  const matters = (note: string) => {
    const place = /^some .* in ([a-z0-9-]+):/.exec(note)?.[1];
    if (place) return place === namespace;
    return note.startsWith("routes:") ? sites.length > 0 : !HARMLESS_GAP.test(note);
  };
  return report.omitted === 0 && !report.notChecked.some(matters);
}

/** A report that could not be refreshed is `isStale`, and proves no health. */
export function healthOf(
  application: Application,
  report: Report,
  workloads: KubeObject[],
  isStale = false,
): Verdict {
  const [problem] = problemsOf(application, report);
  if (problem) return verdictOf(problem);
  if (isStale || !isFullyChecked(application, report)) return { text: m.unknown, tone: "muted" };

  const servers = workloads.filter(({ kind }) => /^(Deployment|StatefulSet|DaemonSet)$/.test(kind));
  const counts = servers.map(replicaCounts);
  if (counts.some(({ ready, desired }) => ready < desired))
    return { text: m.starting, tone: "info" };

  const isStopped = counts.length > 0 && counts.every(({ desired }) => desired === 0);
  return isStopped ? { text: m.stopped, tone: "muted" } : { text: m.healthy, tone: "ok" };
}
