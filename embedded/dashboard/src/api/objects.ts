// Reads, creates, patches and deletes single objects.
import { ApiError, request, requestJson } from "./client";
import { type Resource, apiVersionOf, objectUrl, resourceUrl } from "./resources";
import type { KubeObject } from "./types";

export const FIELD_MANAGER = "clusterd-dashboard";

/** Returns undefined if the object does not exist. */
export async function findObject<T>(
  resource: Resource<T>,
  namespace: string | undefined,
  name: string,
): Promise<T | undefined> {
  try {
    return await requestJson<T>(resourceUrl(resource, namespace, name));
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

export async function patchObject(
  { resource, object }: { resource: Resource; object: KubeObject },
  body: unknown,
  type: "merge" | "json" | "strategic-merge" = "merge",
  subresource = "",
): Promise<void> {
  await request(objectUrl(resource, object, subresource), {
    method: "PATCH",
    contentType: `application/${type}-patch+json`,
    query: { fieldManager: FIELD_MANAGER },
    body,
  });
}

/** Fails if another object has taken the name. */
export async function deleteObject(resource: Resource<unknown>, object: KubeObject): Promise<void> {
  const body = { preconditions: { uid: object.metadata.uid } };
  await request(objectUrl(resource, object), { method: "DELETE", body });
}
