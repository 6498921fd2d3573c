// The address of a site, with its certificate, request rate and errors.
import { ExternalLink, Lock, LockOpen } from "lucide-react";
import { useAsync } from "@/api/hooks";
import { formatNumber } from "@/format";
import { defineMessages } from "@/i18n";
import type { Verdict } from "@/status";
import { useDiagnosis } from "../diagnosis/hooks";
import type { Explanation } from "../diagnosis/model";
import { type Labels, queryInstant } from "../shared/prometheus";
import { type Application, type PublishedPort, type Site, hostOf, webUrl } from "./model";

const m = defineMessages({
  plain: ["HTTP only", "仅 HTTP"],
  passed: ["Valid certificate", "证书有效"],
  failed: ["Certificate problem", "证书有问题"],
  notChecked: ["Certificate not confirmed", "证书尚未确认"],
  rate: [(n: string) => `${n} req/min`, (n: string) => `每分钟 ${n} 个请求`],
  errors: [(n: string) => `${n}% errors`, (n: string) => `错误率 ${n}%`],
  none: ["No public address", "没有公开地址"],
  more: [(n: number) => `and ${n} more`, (n: number) => `另有 ${n} 个地址`],
  nodePort: [
    (port: string) => `Port ${port} of the nodes`,
    (port: string) => `节点的 ${port} 端口`,
  ],
  port: [
    (port: string, address: string) => `Port ${port} of ${address}`,
    (port: string, address: string) => `${address} 的 ${port} 端口`,
  ],
  quiet: ["No recent requests", "最近没有请求"],
  period: [
    "In the last 5 minutes. Errors are responses with a 5xx status.",
    "最近 5 分钟的数据。错误指状态码为 5xx 的响应。",
  ],
});

const TRAFFIC =
  "sum by (kind, namespace, name, host, path, code) (rate(clusterd_ingress_requests_total[5m])) > 0";
const TRAFFIC_REFRESH_MS = 15_000;
const CERTIFICATE_REFRESH_MS = 60_000;
const CERTIFICATE_TONES = { passed: "ok", failed: "error", notChecked: "muted" } as const;

export type Traffic = { metric: Labels; value: [number, string] }[] | undefined;

/** Returns the request rates of all sites in a namespace, unless monitoring does not answer. */
export function useTraffic(namespace: string): Traffic {
  const { data, error } = useAsync(
    (signal) => queryInstant(TRAFFIC, undefined, namespace, signal),
    [namespace],
    TRAFFIC_REFRESH_MS,
  );
  return !error && data?.data.resultType === "vector" ? data.data.result : undefined;
}

function Requests({ site, traffic }: { site: Site; traffic: NonNullable<Traffic> }) {
  const { kind, namespace, name } = site.route;
  const ofHost = traffic.filter(
    ({ metric }) =>
      [metric.kind, metric.namespace, metric.name, metric.host].join() ===
      [kind, namespace, name, hostOf(site)].join(),
  );
  // The other paths of the route may lead to other applications.
  const ofPath = ofHost.filter(({ metric }) => metric.path === webUrl(site)?.pathname);
  const series = ofPath.length > 0 ? ofPath : ofHost;
  const sum = (some: typeof series) => some.reduce((all, { value }) => all + Number(value[1]), 0);
  const rounded = (value: number) => formatNumber(Number(value.toPrecision(2)));

  const total = sum(series);
  const errors = sum(series.filter(({ metric }) => metric.code === "5xx"));
  if (total === 0) return <span title={m.period}>{m.quiet}</span>;
  return (
    <>
      <span title={m.period}>{m.rate(rounded(60 * total))}</span>
      <span title={m.period} className={errors > 0 ? "tone-error" : undefined}>
        {m.errors(rounded((100 * errors) / total))}
      </span>
    </>
  );
}

function Certificate({ site: { url, route } }: { site: Site }) {
  const isSecure = url.startsWith("https:");
  const query = isSecure ? { url, namespace: route.namespace } : undefined;
  const { data, error, loading } = useDiagnosis<Explanation>("why", query, CERTIFICATE_REFRESH_MS);
  const step = error ? undefined : data?.steps.find(({ name }) => name === "Certificate");
  const outcome = step?.outcome ?? "notChecked";

  const { text, tone }: Verdict = isSecure
    ? { text: loading ? "HTTPS" : m[outcome], tone: CERTIFICATE_TONES[outcome] }
    : { text: m.plain, tone: "muted" };
  const Icon = isSecure && outcome !== "failed" ? Lock : LockOpen;
  return (
    <span className={`tone-${tone}`} title={step?.detail}>
      <Icon size={12} /> {text}
    </span>
  );
}

/** The certificate is checked again at once when `health` changes. */
export function SiteSummary({
  site,
  traffic,
  health,
}: {
  site: Site;
  traffic: Traffic;
  health: string;
}) {
  const url = webUrl(site);
  const text = site.url.replace(/^(\w+:\/\/[^/]*)\/$/, "$1");

  return (
    <div className="site">
      {url ? (
        <a href={url.href} target="_blank" rel="noopener noreferrer">
          {text} <ExternalLink size={12} />
        </a>
      ) : (
        text
      )}
      <p className="muted">
        <Certificate key={health} site={site} />
        {traffic && <Requests site={site} traffic={traffic} />}
      </p>
    </div>
  );
}

function describePort({ port, protocol, address }: PublishedPort): string {
  const name = protocol === "TCP" ? String(port) : `${port}/${protocol}`;
  return address ? m.port(name, address) : m.nodePort(name);
}

/** Follows an application's first sites with its published ports, up to `limit` addresses in all. */
export function OtherAddresses({
  application,
  limit,
}: {
  application: Application;
  limit: number;
}) {
  const { sites, ports = [] } = application;
  const total = sites.length + ports.length;

  return (
    <>
      {ports.slice(0, Math.max(0, limit - sites.length)).map((port, index) => (
        <p key={index} className="site">
          {describePort(port)}
        </p>
      ))}
      {total === 0 && <p className="muted">{m.none}</p>}
      {total > limit && <p className="muted">{m.more(total - limit)}</p>}
    </>
  );
}
