// Finds the problems of a whole cluster or namespace, and reports each once.
import type { KubeObject, Pod, Service } from "@/api/types";
import { matchesSelector } from "@/status";
import { groupBy, hasCondition, refKey, refOf, servicePodFinder, workloadOf } from "../shared/pods";
import type { Evidence, Problem } from "./model";
import { problemOf, templateLabels, toProblem } from "./objectProblems";
import { podCauses } from "./podCauses";

export interface Inventory {
  pods: Pod[];
  /** Deployments, StatefulSets and DaemonSets. */
  workloads: KubeObject[];
  jobs: KubeObject[];
  /** Undefined if they are unknown. */
  services: Service[] | undefined;
  ingressProblems: Problem[];
  /** Objects that have no pods: nodes, claims and autoscalers. */
  others: KubeObject[];
}

/** Returns the jobs, without the failed runs of a CronJob that has run again since. */
function currentJobs(jobs: KubeObject[]): KubeObject[] {
  const created = ({ metadata }: KubeObject) => metadata.creationTimestamp ?? "";
  const byOwner = groupBy(
    jobs,
    ({ metadata }) =>
      metadata.ownerReferences?.find(({ kind }) => kind === "CronJob")?.uid ?? metadata.uid,
  );
  return [...byOwner.values()].flatMap((runs) =>
    runs.filter(
      (job) =>
        !hasCondition(job, "Failed") || runs.every((other) => created(other) <= created(job)),
    ),
  );
}

/** Reports only Services that select nothing. The failing pods of the others appear with their workloads. */
function serviceProblems({ pods, services = [], workloads }: Inventory, evidence: Evidence) {
  const podsOf = servicePodFinder(pods);
  const byNamespace = groupBy(workloads, ({ metadata }) => metadata.namespace ?? "");
  const hasWorkload = ({ metadata, spec }: Service) =>
    byNamespace
      .get(metadata.namespace ?? "")
      ?.some((one) => matchesSelector(templateLabels(one), { matchLabels: spec?.selector }));
  return services
    .filter((service) => podsOf(service).length === 0 && !hasWorkload(service))
    .map((service) => problemOf(service, [], evidence));
}

/**
 * Returns errors before warnings. Within each, nodes come first, because they often explain the rest,
 * and then what is least available.
 */
export function findProblems(inventory: Inventory, evidence: Evidence): Problem[] {
  const { pods, workloads, jobs, ingressProblems, others } = inventory;
  const keyOf = (object: KubeObject) => refKey(refOf(object));
  const podsByOwner = groupBy(pods, (pod) => refKey(workloadOf(pod)));
  const known = new Set([...workloads, ...jobs].map(keyOf));
  const examined = [...others, ...workloads, ...currentJobs(jobs)];
  const problems = [
    ...examined.map((object) => problemOf(object, podsByOwner.get(keyOf(object)) ?? [], evidence)),
    ...[...podsByOwner].map(([key, owned]) =>
      owned[0] && !known.has(key)
        ? toProblem(workloadOf(owned[0]), { causes: podCauses(owned, evidence) })
        : undefined,
    ),
    ...ingressProblems,
    ...serviceProblems(inventory, evidence),
  ];
  const rank = ({ tone, object }: Problem) =>
    (tone === "error" ? 0 : 2) + Number(object.kind !== "Node");
  return problems
    .filter((problem) => problem !== undefined)
    .sort((a, b) => rank(a) - rank(b) || (a.readyShare ?? 0) - (b.readyShare ?? 0));
}
