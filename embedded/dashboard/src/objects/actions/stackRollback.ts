// Keeps `ctl stack deploy` and `ctl stack rollback` correct after one service was rolled back here.
import { requestJson } from "@/api/client";
import { FIELD_MANAGER, findObject, patchObject } from "@/api/objects";
import { type Resource, SECRETS, objectUrl } from "@/api/resources";
import { type KubeObject, type PodTemplateSpec, fieldAt, isRecord } from "@/api/types";

export const STACK_LABEL = "stack.clusterd.io/name";
export const SERVICE_LABEL = "stack.clusterd.io/service";
export const RESTARTED_AT = "kubectl.kubernetes.io/restartedAt";
const STACK_MANAGER = "clusterd-stack";
const HISTORY_KEY = "history.v1.json";

type Managers = NonNullable<KubeObject["metadata"]["managedFields"]>;
type Release = { workloads: { object: KubeObject }[] } | null;

/** The record of a stack's last two deployments, as src/cli/ctl/stack/history.rs defines it. */
export interface StackHistory {
  latest: Release;
  previous: Release;
  hasSucceeded: boolean;
}

export function stackOf({ metadata }: KubeObject): string | undefined {
  return metadata.labels?.[STACK_LABEL];
}

function union(a: unknown, b: unknown): unknown {
  if (!isRecord(a) || !isRecord(b)) return a ?? b;
  const keys = Object.keys({ ...a, ...b });
  return Object.fromEntries(keys.map((key) => [key, union(a[key], b[key])]));
}

/**
 * Gives the stack the fields that the rollback has restored. Otherwise a later deployment could not
 * remove them: a variable that is no longer in the Compose file would stay for ever.
 */
export function handedToStack(managers: Managers): Managers {
  const own = managers.find((one) => one.manager === FIELD_MANAGER && !one.subresource);
  const stack = managers.find((one) => one.manager === STACK_MANAGER && one.operation === "Apply");
  if (!own || !stack) return managers;

  // The mark of a restart selects a pushed build, so a deployment must keep it.
  const withoutMark = JSON.stringify(own.fieldsV1, (key, value: unknown) =>
    key === `f:${RESTARTED_AT}` ? undefined : value,
  );
  const fieldsV1 = union(stack.fieldsV1, JSON.parse(withoutMark)) as object;
  return managers.flatMap((one) => (one === own ? [] : one === stack ? { ...one, fieldsV1 } : one));
}

/** Whether `stored` is `manifest`, apart from the fields that the server has added. */
function hasFieldsOf(stored: unknown, manifest: unknown): boolean {
  if (Array.isArray(manifest)) {
    const items: unknown[] = Array.isArray(stored) ? stored : [];
    return items.length === manifest.length && manifest.every((it, n) => hasFieldsOf(items[n], it));
  }
  if (!isRecord(manifest)) return (stored ?? "") === (manifest ?? "");
  // The server rewrites the quantities in `resources`, such as 0.5 to 500m.
  return Object.entries(manifest).every(
    ([key, value]) => key === "resources" || hasFieldsOf(fieldAt(stored, key), value),
  );
}

/** Whether a rollback to `template` undoes the stack's latest deployment, and not a later edit. */
export function undoesDeployment(
  { latest, previous }: StackHistory,
  { kind, metadata }: KubeObject,
  template: PodTemplateSpec,
): boolean {
  const deployed = latest?.workloads.find(
    ({ object }) => object.kind === kind && object.metadata.name === metadata.name,
  );
  if (!previous || !deployed) return false;
  return !hasFieldsOf(template, fieldAt(deployed.object, "spec", "template"));
}

/** Marks the latest deployment as failed, so that `ctl stack rollback` never returns to it. */
async function rejectDeployment(workload: KubeObject, template: PodTemplateSpec): Promise<void> {
  const name = `stack-history.${stackOf(workload)?.replaceAll("_", "-")}`;
  const secret = await findObject(SECRETS, workload.metadata.namespace, name);
  const encoded = fieldAt(secret, "data", HISTORY_KEY);
  if (!secret || typeof encoded !== "string") return;

  const bytes = Uint8Array.from(atob(encoded), (character) => character.charCodeAt(0));
  const history = JSON.parse(new TextDecoder().decode(bytes)) as StackHistory;
  if (!history.hasSucceeded || !undoesDeployment(history, workload, template)) return;

  await patchObject(
    { resource: SECRETS, object: secret },
    {
      metadata: { resourceVersion: secret.metadata.resourceVersion },
      stringData: { [HISTORY_KEY]: JSON.stringify({ ...history, hasSucceeded: false }) },
    },
  );
}

/** Records in a stack that one of its workloads has been rolled back to `template`. */
export async function recordInStack(
  workload: { resource: Resource; object: KubeObject },
  template: PodTemplateSpec,
): Promise<void> {
  const { metadata } = await requestJson<KubeObject>(objectUrl(workload.resource, workload.object));
  const value = handedToStack(metadata.managedFields ?? []);
  await patchObject(workload, [{ op: "add", path: "/metadata/managedFields", value }], "json");
  await rejectDeployment(workload.object, template);
}
