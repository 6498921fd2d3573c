// A client of the change history. It lists only the objects that the user may get.
import { type Query, requestJson } from "@/api/client";
import { maskedValue } from "@/objects/variables";
import type { ObjectRef } from "@/router";
import { groupBy } from "../shared/pods";

export const REFRESH_MS = 30_000;
const BEFORE_FAILURE_MS = 24 * 3600_000;
/** A failure's time is in whole seconds, and may come from another host's clock. */
const CLOCK_MARGIN_MS = 60_000;
const SHOWN_BEFORE_FAILURE = 5;

export interface Difference {
  path: string;
  type: "added" | "changed" | "removed";
  old?: string;
  new?: string;
  /** For a long text, instead of `old` and `new`. Each starts with "-" or "+". */
  lines?: string[];
}

export interface Change {
  time: string;
  user: string;
  impersonator?: string;
  action: "create" | "update" | "delete";
  group?: string;
  kind: string;
  namespace?: string;
  name: string;
  differences?: Difference[];
  note?: string;
}

export interface History {
  /** The newest come first. */
  items: Change[];
  truncated?: boolean;
  warnings?: string[];
}

export function getChanges(query: Query, signal: AbortSignal): Promise<History> {
  return requestJson("/clusterd/v1/changes", { query, signal });
}

/** Returns the value of the parameter `object`, such as "Deployment.apps/web". */
export function objectFilter({ apiVersion = "", kind, name }: ObjectRef): string {
  const [group, version] = apiVersion.split("/");
  return version ? `${kind}.${group}/${name}` : `${kind}/${name}`;
}

/** A route can lead into another namespace, and a query covers only one. */
export function queriesBefore(objects: ObjectRef[], failedAt: number): Query[] {
  const byNamespace = groupBy(objects, ({ namespace }) => namespace ?? "");

  return [...byNamespace].map(([namespace, group]) => ({
    namespace,
    object: group.map(objectFilter),
    since: new Date(failedAt - BEFORE_FAILURE_MS).toISOString(),
    until: new Date(failedAt + CLOCK_MARGIN_MS).toISOString(),
    limit: SHOWN_BEFORE_FAILURE,
  }));
}

export async function getChangesBefore(
  objects: ObjectRef[],
  failedAt: number,
  signal: AbortSignal,
): Promise<History> {
  const queries = queriesBefore(objects, failedAt);
  const parts = await Promise.all(queries.map((query) => getChanges(query, signal)));

  const items = parts.flatMap((part) => part.items);
  items.sort((a, b) => Date.parse(b.time) - Date.parse(a.time));
  return {
    items: items.slice(0, SHOWN_BEFORE_FAILURE),
    warnings: parts.flatMap((part) => part.warnings ?? []),
  };
}

/** Returns lines that start with "-" or "+". A Secret's difference has none. */
export function differenceLines(difference: Difference): string[] {
  const variable = /\.env\[([^\]]+)\](\.value)?$/.exec(difference.path)?.[1];
  const shown = (value: string) => maskedValue(variable ?? "", value);

  const lines = (difference.lines ?? []).map((line) => `${line[0]}${shown(line.slice(1))}`);
  if (typeof difference.old === "string") lines.push(`-${shown(difference.old)}`);
  if (typeof difference.new === "string") lines.push(`+${shown(difference.new)}`);
  return lines;
}
