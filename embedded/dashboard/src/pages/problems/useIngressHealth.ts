// Watches what the health of Ingresses depends on. Without an Ingress it loads nothing.
import { useMemo } from "react";
import { useAsync, useList, useNow, useTable } from "@/api/hooks";
import { ENDPOINT_SLICES, EVENTS, SECRETS, SERVICES } from "@/api/resources";
import type { Ingress, KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import type { Verdict } from "@/status";
import { groupBy } from "../shared/pods";
import { queryInstant } from "../shared/prometheus";
import {
  type IngressFacts,
  ingressProblem,
  nameKey,
  slicesByService,
  tlsSecretNames,
} from "./ingressProblems";
import type { Problem } from "./model";

const m = defineMessages({
  healthy: ["Healthy", "正常"],
  unchecked: ["Not fully checked", "未完全检查"],
});

const REFRESH_MS = 15_000;
const requestRate = (matchers: string) =>
  `sum by (namespace, name) (rate(clusterd_ingress_requests_total{${matchers}}[5m]))`;
const FAILURE_SHARES = `${requestRate('kind="Ingress", code="5xx"')} / ${requestRate('kind="Ingress"')} > 0`;

export interface IngressHealth {
  problems: Problem[];
  /** By the UID of each Ingress. */
  verdicts: ReadonlyMap<string, Verdict>;
}

async function loadFailureShares(namespace: string, signal: AbortSignal) {
  const { data } = await queryInstant(FAILURE_SHARES, undefined, namespace, signal);
  const samples = data.resultType === "vector" ? data.result : [];
  return new Map(
    samples.map(({ metric, value }) => [nameKey(metric.namespace, metric.name), Number(value[1])]),
  );
}

const keyOf = ({ metadata }: KubeObject) => nameKey(metadata.namespace, metadata.name);

function verdictOf(ingress: Ingress, problem: Problem | undefined, facts: IngressFacts): Verdict {
  if (problem) return { text: problem.causes[0]?.reason ?? "", tone: problem.tone };

  const knowsCertificates = facts.secrets || tlsSecretNames(ingress).length === 0;
  return facts.services && facts.slices && facts.warnings && knowsCertificates
    ? { text: m.healthy, tone: "ok" }
    : { text: m.unchecked, tone: "muted" };
}

/** Returns undefined while loading. `ingresses` are in `namespace`, or anywhere for "". */
export function useIngressHealth(
  ingresses: Ingress[] | undefined,
  namespace = "",
): IngressHealth | undefined {
  const isUsed = Boolean(ingresses?.length);
  const hasTls = ingresses?.some((ingress) => tlsSecretNames(ingress).length > 0);

  const services = useList(isUsed ? SERVICES : undefined, { namespace });
  const slices = useList(isUsed ? ENDPOINT_SLICES : undefined, { namespace });
  const events = useList(isUsed ? EVENTS : undefined, { namespace, fieldSelector: "type=Warning" });
  // A table leaves out the Secrets' data.
  const secrets = useTable(hasTls ? SECRETS : undefined, { namespace });
  // Monitoring may be slow or disabled, so nothing waits for it.
  const failureShares = useAsync(
    async (signal) => (isUsed ? loadFailureShares(namespace, signal) : undefined),
    [isUsed, namespace],
    isUsed ? REFRESH_MS : undefined,
  ).data;
  const now = useNow(5000);

  return useMemo(() => {
    if ([services, slices, events, secrets].some(({ loading }) => loading)) return undefined;

    const facts: IngressFacts = {
      now,
      failureShares,
      services: services.data && new Map(services.data.map((one) => [keyOf(one), one])),
      slices: slices.data && slicesByService(slices.data),
      secrets: secrets.data && new Map(secrets.data.map((one) => [keyOf(one), one.writtenAt])),
      warnings: events.data && groupBy(events.data, (one) => one.involvedObject.uid ?? ""),
    };

    const problems = [];
    const verdicts = new Map<string, Verdict>();
    for (const ingress of ingresses ?? []) {
      const problem = ingressProblem(ingress, facts);
      if (problem) problems.push(problem);
      verdicts.set(ingress.metadata.uid, verdictOf(ingress, problem, facts));
    }
    return { problems, verdicts };
  }, [ingresses, services, slices, events, secrets, failureShares, now]);
}

/** Like `useIngressHealth` for the object of a page, which may be of any kind. */
export function useHealthIfIngress(object: KubeObject | null | undefined) {
  const ingresses = useMemo(
    () =>
      object?.kind === "Ingress" && object.apiVersion.startsWith("networking.k8s.io/")
        ? [object]
        : undefined,
    [object],
  );
  const health = useIngressHealth(ingresses, object?.metadata.namespace);
  return ingresses && health;
}
