// Asks the server to write, read and merge YAML. The hub answers also while a member is selected.
import { ApiError, readExactly, request, requestJson } from "@/api/client";
import { type KubeObject, fieldAt } from "@/api/types";

/** What the user wrote. The name is missing if the server generates it. */
export interface Manifest {
  apiVersion: string;
  kind: string;
  metadata: { name?: string; generateName?: string; namespace?: string };
}

/** A field that the user and somebody else have changed. The values are YAML, or null if removed. */
export interface Conflict {
  path: string;
  mine: string | null;
  theirs: string | null;
}

async function ask<T>(action: string, body: object, signal?: AbortSignal): Promise<T> {
  const options = { method: "POST", body, signal, onHub: true };
  const response = await request(`/ui/editor/${action}`, options);

  const answer = await readExactly<T & { problem?: string }>(response);
  if (answer.problem) throw new ApiError(400, answer.problem);
  return answer;
}

/** The server ignores the managed fields, which can be half of an object. */
function slim(object: Manifest): object {
  return { ...object, metadata: { ...object.metadata, managedFields: undefined } };
}

export async function editableText(object: KubeObject, signal: AbortSignal): Promise<string> {
  return (await ask<{ text: string }>("show", { object: slim(object) }, signal)).text;
}

/** Returns an object's text without the status and the metadata that the server maintains. */
export async function comparableText(object: Manifest | undefined): Promise<string> {
  if (!object) return "";
  return (await ask<{ text: string }>("show", { object: slim(object), forDiff: true })).text;
}

export async function readManifests(text: string): Promise<Manifest[]> {
  return (await ask<{ manifests: Manifest[] }>("read", { text })).manifests;
}

/** Returns the OpenAPI schema of a kind that may be a custom one. It has the keys of the lists. */
async function customSchema({ apiVersion, kind }: Manifest): Promise<unknown> {
  if (!apiVersion.includes(".")) return undefined;

  // Without a schema, the server merges lists by position, and reports a conflict when in doubt.
  const document = await requestJson(`/openapi/v3/apis/${apiVersion}`).catch(() => undefined);
  const schemas: unknown[] = Object.values(fieldAt(document, "components", "schemas") ?? {});
  return schemas.find((schema) => {
    const kinds = fieldAt(schema, "x-kubernetes-group-version-kind");
    return Array.isArray(kinds) && kinds.some((one) => fieldAt(one, "kind") === kind);
  });
}

/** Returns `current` with the changes from `base` to `text`. In a conflict, the text wins. */
export async function mergeEdit(base: Manifest, text: string, current: KubeObject) {
  const isSame = fieldAt(base, "metadata", "resourceVersion") === current.metadata.resourceVersion;
  const newer = isSame ? {} : { current: slim(current), schema: await customSchema(base) };

  const body = { base: slim(base), text, ...newer };
  return ask<{ object: KubeObject; conflicts: Conflict[] }>("merge", body);
}
