// Asks the master to grant, list and revoke access. The types follow src/object/grants.rs.
import { requestJson, toApiError } from "@/api/client";

const API = "/clusterd/v1/grants";

export interface Grantee {
  namespace: string;
  name: string;
}

export interface Grant extends Grantee {
  /** Changes at each renewal. */
  uid: string;
  role: string | null;
  /** Empty if no token was issued. */
  expires: string;
}

interface GrantRequest extends Grantee {
  role: string;
  expirationSeconds: number;
  servers: string[];
  /** The UID of the grant that the user has agreed to replace, or "" for none. */
  replaces: string;
}

export interface Issued {
  kubeconfig: string;
  expires: string;
}

/** Returns the grants of a namespace, or of all. A user who may not read RoleBindings sees no roles. */
export async function listGrants(namespace: string, signal: AbortSignal): Promise<Grant[]> {
  const list = (withoutRoles: boolean) =>
    requestJson<{ items: Grant[] }>(API, { query: { namespace, withoutRoles }, signal });

  const { items } = await list(false).catch((error: unknown) => {
    if (toApiError(error).code !== 403) throw error;
    return list(true);
  });
  return items;
}

export function grant(body: GrantRequest): Promise<Issued> {
  return requestJson<Issued>(API, { method: "POST", body });
}

export async function revoke({ namespace, name, uid }: Grant): Promise<void> {
  await requestJson(API, { method: "DELETE", query: { namespace, name, uid } });
}
