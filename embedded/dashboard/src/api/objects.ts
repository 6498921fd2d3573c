// Reads, creates, patches and deletes single objects.
import { ApiError, readExactly, request, requestJson } from "./client";
import { type Resource, apiVersionOf, objectUrl, resourceUrl } from "./resources";
import { type KubeObject, fieldAt } from "./types";

export const FIELD_MANAGER = "clusterd-dashboard";

/** Returns undefined if the object does not exist. Its parts can be written back: see `readExactly`. */
export async function findObject<T>(
  resource: Resource<T>,
  namespace: string | undefined,
  name: string,
): Promise<T | undefined> {
  try {
    return await readExactly<T>(await request(resourceUrl(resource, namespace, name)));
  } catch (error) {
    if (error instanceof ApiError && error.code === 404) return undefined;
    throw error;
  }
}

export function createObject<T>(resource: Resource<T>, namespace: string, fields: object) {
  return requestJson<T>(resourceUrl(resource, namespace), {
    method: "POST",
    query: { fieldManager: FIELD_MANAGER },
    body: { apiVersion: apiVersionOf(resource), kind: resource.kind, ...fields },
  });
}

/** Fails if another object has taken the name. */
export async function patchObject(
  { resource, object }: { resource: Resource; object: KubeObject },
  body: unknown,
  type: "merge" | "json" | "strategic-merge" = "merge",
  subresource = "",
): Promise<void> {
  const { uid } = object.metadata;
  const guarded = Array.isArray(body)
    ? [{ op: "test", path: "/metadata/uid", value: uid }, ...(body as unknown[])]
    : { ...(body as object), metadata: { ...(fieldAt(body, "metadata") as object), uid } };

  await request(objectUrl(resource, object, subresource), {
    method: "PATCH",
    contentType: `application/${type}-patch+json`,
    query: { fieldManager: FIELD_MANAGER },
    body: guarded,
  });
}

/** Fails if another object has taken the name. */
export async function deleteObject(resource: Resource<unknown>, object: KubeObject): Promise<void> {
  const body = { preconditions: { uid: object.metadata.uid } };
  await request(objectUrl(resource, object), { method: "DELETE", body });
}
