// The Services that Ingresses and Gateway API routes send traffic to.
import type { Ingress, KubeObject } from "@/api/types";
import type { ObjectRef } from "@/router";

interface GatewayRoute extends KubeObject {
  spec?: {
    hostnames?: string[];
    rules?: {
      backendRefs?: { group?: string; kind?: string; namespace?: string; name: string }[];
    }[];
  };
}

export interface Routing {
  hosts: string[];
  services: ObjectRef[];
}

const serviceRef = (namespace: string | undefined, name: string) => ({
  apiVersion: "v1",
  kind: "Service",
  namespace,
  name,
});

function ingressRouting({ metadata, spec }: Ingress): Routing {
  const rules = spec?.rules ?? [];
  const backends = [
    spec?.defaultBackend,
    ...rules.flatMap(({ http }) => http?.paths.map(({ backend }) => backend)),
  ];
  const names = new Set(backends.flatMap((backend) => backend?.service?.name ?? []));
  return {
    hosts: [...new Set(rules.flatMap(({ host }) => host ?? []))],
    services: [...names].map((name) => serviceRef(metadata.namespace, name)),
  };
}

function gatewayRouting({ metadata, spec }: GatewayRoute): Routing {
  const backends = (spec?.rules ?? []).flatMap(({ backendRefs }) => backendRefs ?? []);
  return {
    hosts: spec?.hostnames ?? [],
    services: backends
      .filter(({ group, kind = "Service" }) => !group && kind === "Service")
      .map(({ namespace, name }) => serviceRef(namespace ?? metadata.namespace, name)),
  };
}

export function routingOf(route: KubeObject): Routing {
  return route.kind === "Ingress" ? ingressRouting(route) : gatewayRouting(route);
}
