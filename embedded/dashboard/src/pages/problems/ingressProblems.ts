// Finds out why an Ingress does not serve its hosts: its backends, certificates and controller.
import type { IngressServiceBackend } from "kubernetes-types/networking/v1";
import { type EndpointSlice, type Event, type Ingress, type Service, fieldAt } from "@/api/types";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { groupBy, refOf } from "../shared/pods";
import { serviceBackends } from "../shared/routes";
import { type Cause, GRACE_MS, type Problem, eventTime, isOlderThan, newestFirst } from "./model";
import { toProblem } from "./objectProblems";

const m = defineMessages({
  missingService: [
    (name: string) => `The backend Service ${name} does not exist.`,
    (name: string) => `后端 Service ${name} 不存在。`,
  ],
  missingPort: [
    (name: string, port: string) => `The backend Service ${name} has no port ${port}.`,
    (name: string, port: string) => `后端 Service ${name} 没有端口 ${port}。`,
  ],
  noEndpoints: [
    (name: string) => `The backend Service ${name} has no ready pod.`,
    (name: string) => `后端 Service ${name} 没有就绪的 Pod。`,
  ],
  serverErrors: [
    (percent: number) => `${percent}% of the requests of the last 5 minutes failed with 5xx.`,
    (percent: number) => `最近 5 分钟内有 ${percent}% 的请求以 5xx 失败。`,
  ],
  serverErrorsHint: [
    "Check the backend's logs, and the Service's target port.",
    "请检查后端的日志以及 Service 的目标端口。",
  ],
  missingSecret: [
    (name: string) => `The certificate is missing: the Secret ${name} does not exist.`,
    (name: string) => `缺少证书：Secret ${name} 不存在。`,
  ],
  missingSecretHint: ["Browsers warn about this site.", "浏览器会对此站点发出警告。"],
  notIssued: [
    (name: string) => `The certificate for the Secret ${name} has not been issued.`,
    (name: string) => `Secret ${name} 的证书尚未签发。`,
  ],
  notRenewed: [
    (name: string) => `The certificate in the Secret ${name} cannot be renewed.`,
    (name: string) => `Secret ${name} 中的证书无法续期。`,
  ],
  unusable: [
    (name: string) => `The Secret ${name} has no valid certificate.`,
    (name: string) => `Secret ${name} 中没有有效的证书。`,
  ],
  noAddress: ["No controller has given it an address.", "没有控制器为其分配地址。"],
  noAddressHint: ["Check its IngressClass.", "请检查其 IngressClass。"],
  reported: [
    (time: string) => `The controller reported this at ${time}.`,
    (time: string) => `控制器于 ${time} 报告了此问题。`,
  ],
  reportedHint: [
    "After a fix, it can stay here for 40 minutes.",
    "修复后，此提示最多还会保留 40 分钟。",
  ],
});

/** The controller repeats the event of a lasting problem every 40 minutes. */
const REPORT_LIFETIME_MS = 41 * 60_000;
/** The shares of 5xx responses from which an Ingress has a warning, and an error. */
const FAILURE_SHARES = { warn: 0.05, error: 0.5 };
const ORDER_STATE_PREFIX = "acme.clusterd.io/";
const ISSUER_ANNOTATIONS = ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"];
const BACKEND_REASONS = ["ServiceNotFound", "ServicePortNotFound"];
const UNUSABLE_REASONS = ["InvalidCertificate", "CertificateExpired"];
const SECRET_REASONS = [...UNUSABLE_REASONS, "SecretNotFound"];

/** The maps are keyed by `nameKey`. Each is undefined if the user may not read its source. */
export interface IngressFacts {
  now: number;
  services?: ReadonlyMap<string, Service>;
  /** By the name of their Service. */
  slices?: ReadonlyMap<string, EndpointSlice[]>;
  /** When each Secret was last written. Their contents are not loaded. */
  secrets?: ReadonlyMap<string, number>;
  /** The share of each Ingress's recent requests that ended with 5xx. */
  failureShares?: ReadonlyMap<string, number>;
  /** By the UID of their object. */
  warnings?: ReadonlyMap<string, Event[]>;
}

export function nameKey(namespace = "", name = ""): string {
  return `${namespace}/${name}`;
}

export function slicesByService(slices: EndpointSlice[]): Map<string, EndpointSlice[]> {
  return groupBy(slices, ({ metadata }) =>
    nameKey(metadata.namespace, metadata.labels?.["kubernetes.io/service-name"]),
  );
}

export function tlsSecretNames({ spec }: Ingress): string[] {
  return [...new Set(spec?.tls?.flatMap(({ secretName }) => secretName || []))];
}

/** What is missing from a new Ingress is probably still starting. */
function isNew({ metadata }: Ingress, now: number): boolean {
  return !isOlderThan(metadata.creationTimestamp, GRACE_MS, now);
}

function hasAddress({ status }: Ingress): boolean {
  return Boolean(status?.loadBalancer?.ingress?.length);
}

/** The proxy falls back on terminating endpoints that still serve. */
function canServe({ endpoints }: EndpointSlice): boolean {
  // A slice without endpoints has null there.
  return (endpoints ?? []).some(
    ({ conditions }) => conditions?.ready !== false || conditions.serving,
  );
}

function backendCause(
  ingress: Ingress,
  { name, port }: IngressServiceBackend,
  facts: IngressFacts,
): Cause | undefined {
  if (!facts.services) return undefined;

  const key = nameKey(ingress.metadata.namespace, name);
  const service = facts.services.get(key);
  if (!service) return { tone: "error", reason: "ServiceNotFound", text: m.missingService(name) };
  if (service.spec?.type === "ExternalName") return undefined;

  const wanted = port?.number || port?.name;
  if (wanted && !service.spec?.ports?.some((one) => one.port === wanted || one.name === wanted)) {
    const text = m.missingPort(name, String(wanted));
    return { tone: "error", reason: "ServicePortNotFound", text };
  }

  if (!facts.slices || facts.slices.get(key)?.some(canServe)) return undefined;
  const tone = isNew(ingress, facts.now) ? "warn" : "error";
  return { tone, reason: "NoEndpoints", text: m.noEndpoints(name) };
}

function trafficCause({ metadata }: Ingress, facts: IngressFacts): Cause | undefined {
  const share = facts.failureShares?.get(nameKey(metadata.namespace, metadata.name)) ?? 0;
  if (!(share >= FAILURE_SHARES.warn)) return undefined;

  return {
    tone: share >= FAILURE_SHARES.error ? "error" : "warn",
    reason: "ServerErrors",
    text: m.serverErrors(Math.round(100 * share)),
    hint: m.serverErrorsHint,
  };
}

function parseAnnotation(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/** Returns why the last attempt to get a Secret's certificate from the ACME server failed. */
function orderError({ metadata }: Ingress, secret: string): string | undefined {
  const state = Object.entries(metadata.annotations ?? {})
    .filter(([key]) => key.startsWith(ORDER_STATE_PREFIX))
    .map(([, text]) => parseAnnotation(text))
    .find((one) => fieldAt(one, "secret") === secret);

  const error = fieldAt(state, "error");
  return typeof error === "string" ? error : undefined;
}

function asksForCertificates({ metadata: { annotations = {} } }: Ingress): boolean {
  const usesAcme = annotations["kubernetes.io/tls-acme"]?.trim().toLowerCase() === "true";
  return usesAcme || ISSUER_ANNOTATIONS.some((key) => key in annotations);
}

function missingSecretCause(ingress: Ingress, name: string, now: number, report?: Event): Cause {
  const missing = { reason: "SecretNotFound", hint: m.missingSecretHint };
  if (!asksForCertificates(ingress)) {
    return { ...missing, tone: "error", text: m.missingSecret(name) };
  }

  const detail = orderError(ingress, name) ?? report?.message;
  const tone = !detail && isNew(ingress, now) ? "warn" : "error";
  return { ...missing, tone, reason: "NotIssued", text: m.notIssued(name), detail };
}

function certificateCause(
  ingress: Ingress,
  name: string,
  reports: Event[],
  { secrets, now }: IngressFacts,
): Cause | undefined {
  const report = reports.find(
    ({ reason = "", message = "" }) =>
      SECRET_REASONS.includes(reason) && message.includes(`Secret ${name} `),
  );

  const writtenAt = secrets?.get(nameKey(ingress.metadata.namespace, name));
  if (secrets && writtenAt === undefined) return missingSecretCause(ingress, name, now, report);

  // Without access to the Secret, there is no telling whether it has been fixed since.
  if (report && writtenAt === undefined) return { ...reportedCause(report), tone: "error" };

  const { reason = "", message } = report ?? {};
  const isCurrent = report && Date.parse(eventTime(report)) >= (writtenAt ?? 0);
  if (isCurrent && UNUSABLE_REASONS.includes(reason)) {
    return { tone: "error", reason, text: m.unusable(name), detail: message };
  }

  const detail = orderError(ingress, name);
  if (!detail) return undefined;
  const text = secrets ? m.notRenewed(name) : m.notIssued(name);
  return { tone: "warn", reason: "CertificateFailed", text, detail };
}

function addressCause(ingress: Ingress, now: number): Cause | undefined {
  if (hasAddress(ingress) || isNew(ingress, now)) return undefined;
  return { tone: "warn", reason: "NoAddress", text: m.noAddress, hint: m.noAddressHint };
}

function reportedCause(event: Event): Cause {
  return {
    tone: "warn",
    reason: event.reason ?? "",
    text: m.reported(formatTime(eventTime(event))),
    detail: event.message,
    hint: m.reportedHint,
  };
}

/** No event says that a problem is over, so objects are believed wherever they can tell. */
function isOnlyEvidence(event: Event, ingress: Ingress, facts: IngressFacts): boolean {
  const { reason = "", message = "" } = event;
  if (SECRET_REASONS.includes(reason) || reason === "CertificateFailed") return false;
  if (BACKEND_REASONS.includes(reason)) return !facts.services;
  if (reason === "NoServingNode") return !hasAddress(ingress);

  const annotation = /nginx\.ingress\.kubernetes\.io\/[\w-]+/.exec(message)?.[0];
  return !annotation || annotation in (ingress.metadata.annotations ?? {});
}

export function ingressProblem(ingress: Ingress, facts: IngressFacts): Problem | undefined {
  const reports = newestFirst(facts.warnings?.get(ingress.metadata.uid) ?? []).filter(
    (event) => !isOlderThan(eventTime(event), REPORT_LIFETIME_MS, facts.now),
  );
  const backends = serviceBackends(ingress).flatMap(
    (backend) => backendCause(ingress, backend, facts) ?? [],
  );

  const causes = [
    ...backends,
    // A backend that is down already explains the failed requests.
    backends.length === 0 ? trafficCause(ingress, facts) : undefined,
    ...tlsSecretNames(ingress).map((name) => certificateCause(ingress, name, reports, facts)),
    addressCause(ingress, facts.now),
    ...reports.filter((event) => isOnlyEvidence(event, ingress, facts)).map(reportedCause),
  ].filter((cause) => cause !== undefined);

  // Many paths can have the same backend.
  const distinct = [...new Map(causes.map((one) => [`${one.text} ${one.detail}`, one])).values()];
  distinct.sort((a, b) => Number(b.tone === "error") - Number(a.tone === "error"));
  return toProblem(refOf(ingress), { causes: distinct });
}
