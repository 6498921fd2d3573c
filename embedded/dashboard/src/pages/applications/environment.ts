// The variables that a container gets. A later source wins, and `env` comes after `envFrom`.
import type { ConfigMap, Container } from "@/api/types";
import type { ObjectRef } from "@/router";

export interface Variable {
  name: string;
  /** Missing if it is in a Secret, or in a ConfigMap that was not read. */
  value?: string;
  /** Missing for a value in the container's own `env`. */
  source?: ObjectRef;
  /** Whether it stands for all keys of a source whose keys are not known. */
  standsForAll?: boolean;
  /** The sources of the earlier values of this name. */
  overridden: (ObjectRef | undefined)[];
  /** A later source whose keys are not known, and which may have this name too. */
  rival?: ObjectRef;
}

/** Returns each name once, with the value that wins. */
export function environmentOf(
  { env = [], envFrom = [] }: Container,
  namespace: string,
  maps: ConfigMap[],
): Variable[] {
  const dataOf = (name?: string) => maps.find(({ metadata }) => metadata.name === name)?.data;
  const ref = (kind: string, name = "") => ({ apiVersion: "v1", kind, namespace, name });

  const unread: Variable[] = [];
  const known = new Map<string, Variable>();
  const set = (name: string, value?: string, source?: ObjectRef) => {
    const earlier = known.get(name);
    const overridden = earlier ? [...earlier.overridden, earlier.source] : [];
    known.set(name, { name, value, source, overridden });
  };

  for (const { prefix = "", secretRef, configMapRef } of envFrom) {
    const source = ref(secretRef ? "Secret" : "ConfigMap", (secretRef ?? configMapRef)?.name);
    const data = configMapRef && dataOf(configMapRef.name);
    if (data) {
      for (const [key, value] of Object.entries(data)) set(prefix + key, value, source);
      continue;
    }

    unread.push({ name: `${prefix}*`, source, standsForAll: true, overridden: [] });
    for (const variable of known.values()) {
      if (variable.name.startsWith(prefix)) variable.rival = source;
    }
  }

  for (const { name, value, valueFrom = {} } of env) {
    const { secretKeyRef: secret, configMapKeyRef: map, fieldRef, resourceFieldRef } = valueFrom;
    if (secret) set(name, undefined, ref("Secret", secret.name));
    else if (map) set(name, dataOf(map.name)?.[map.key], ref("ConfigMap", map.name));
    else set(name, value ?? fieldRef?.fieldPath ?? resourceFieldRef?.resource ?? "");
  }
  return [...unread, ...known.values()];
}
