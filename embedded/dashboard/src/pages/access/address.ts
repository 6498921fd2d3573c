// Suggests the address at which a grantee reaches the API.
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import { requestJson } from "@/api/client";
import { findObject } from "@/api/objects";
import { INGRESSES, SYSTEM_NAMESPACE } from "@/api/resources";

const MASTERS = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";

/** Returns whether the browser's address is of no use to a grantee's kubectl. */
async function isUnusableAddress(): Promise<boolean> {
  if (/^(localhost|127\.[\d.]+|\[::1\])$/.test(location.hostname)) return true;

  // The name of a published dashboard accepts only sessions.
  const route = await findObject(INGRESSES, SYSTEM_NAMESPACE, "clusterd-dashboard");
  return route?.spec?.rules?.some((rule) => rule.host === location.host) ?? false;
}

/** Returns the browser's address of the API or, if a grantee cannot use that, a master's. */
export async function defaultServer(signal: AbortSignal): Promise<string> {
  if (!(await isUnusableAddress())) return location.origin;

  const { endpoints, ports } = await requestJson<EndpointSlice>(MASTERS, { signal });
  const address = endpoints[0]?.addresses[0];
  if (!address) return "";
  return `https://${address.includes(":") ? `[${address}]` : address}:${ports?.[0]?.port}`;
}
