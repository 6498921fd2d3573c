// A grantee's kubeconfig, and the address of the API in it.
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import { requestJson } from "@/api/client";
import { findObject } from "@/api/objects";
import { CONFIG_MAPS, INGRESSES, SYSTEM_NAMESPACE } from "@/api/resources";
import { toYaml } from "@/objects/editor/yaml";
import { type Grantee, accountName } from "./grants";

const MASTERS = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
/** A name in the certificate of every master, which may lack the master's public address. */
const API_NAME = "kubernetes.default.svc";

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

/** Returns the kubeconfig's entry for the cluster. */
export async function clusterEntry(server: string, namespace: string) {
  const authority = (await findObject(CONFIG_MAPS, namespace, "kube-root-ca.crt"))?.data?.[
    "ca.crt"
  ];
  return {
    server,
    "certificate-authority-data": authority && btoa(authority),
    "tls-server-name": API_NAME,
  };
}

export function kubeconfigOf(cluster: { server: string }, grantee: Grantee, token: string): string {
  const name = cluster.server.replace("https://", "");
  const user = `${accountName(grantee)}@${name}`;
  return toYaml({
    apiVersion: "v1",
    kind: "Config",
    clusters: [{ name, cluster }],
    users: [{ name: user, user: { token } }],
    contexts: [{ name: user, context: { cluster: name, user, namespace: grantee.namespace } }],
    "current-context": user,
  });
}
