// Builds the log query for all pods that an object has or ever had.
import { type KubeObject, fieldAt } from "@/api/types";
import { fieldFilter } from "./search";

/** A generated name is cut to this length, before it gets five random characters. */
const PREFIX_LENGTH_MAX = 58;
/** Random characters are never vowels, which tells `web-x7k2p` from `web-admin`. */
const RANDOM_SUFFIX = "[^aeiou-]{5}";
const TEMPLATE_HASH_LENGTH_MAX = 10;

const escapeName = (name: string) => name.replaceAll(".", "\\.");

function generatedName(owner: string): string {
  return escapeName(`${owner}-`.slice(0, PREFIX_LENGTH_MAX)) + RANDOM_SUFFIX;
}

/** A Deployment's pods are named NAME-HASH-RANDOM, but a long name leaves no room for all of the hash. */
function deploymentPodName(name: string): string {
  if (name.length + 1 >= PREFIX_LENGTH_MAX) return generatedName(name);
  const isCut = name.length + TEMPLATE_HASH_LENGTH_MAX + 2 > PREFIX_LENGTH_MAX;
  return `${escapeName(name)}-\\w+-${isCut ? "?" : ""}\\w+`;
}

/** A condition that lacks its value, and a regular expression for the value. */
interface Match {
  condition: string;
  pattern: string;
}

function matchOf({ kind, metadata: { name } }: KubeObject): Match {
  const escaped = escapeName(name);
  switch (kind) {
    case "Pod":
      return { condition: "pod:", pattern: escaped };
    case "Deployment":
      // Without the label, the pods of a Job named NAME-migrate would match.
      return { condition: "label.pod-template-hash:* pod:", pattern: deploymentPodName(name) };
    case "StatefulSet":
      return { condition: "pod:", pattern: `${escaped}-\\d+` };
    case "Job":
      return { condition: "label.job-name:", pattern: escaped };
    case "CronJob":
      return { condition: "label.job-name:", pattern: `${escaped}-(manual-\\w+|\\d+)` };
    default:
      return { condition: "pod:", pattern: generatedName(name) };
  }
}

function selectorQuery(service: KubeObject): string {
  const selector = (fieldAt(service, "spec", "selector") ?? {}) as Record<string, string>;
  const labels = Object.entries(selector);
  return labels.map(([key, value]) => fieldFilter(`label.${key}`, value)).join(" ");
}

/** Returns a query to which more words can be appended. `owners` are workloads, pods or Services. */
export function historyQuery(owners: KubeObject[]): string {
  const [first] = owners;
  if (owners.length === 1 && first?.kind === "Pod") return fieldFilter("pod", first.metadata.name);

  // Workloads of one kind share a condition, because a query may have only 64.
  const patterns = new Map<string, string[]>();
  for (const { condition, pattern } of owners.filter(({ kind }) => kind !== "Service").map(matchOf))
    patterns.set(condition, [...(patterns.get(condition) ?? []), pattern]);

  const alternatives = [
    ...[...patterns].map(([condition, all]) => `${condition}/^(${all.join("|")})$/`),
    ...owners.filter(({ kind }) => kind === "Service").map(selectorQuery),
  ];
  return alternatives.length > 1 ? `(${alternatives.join(" OR ")})` : alternatives.join();
}
