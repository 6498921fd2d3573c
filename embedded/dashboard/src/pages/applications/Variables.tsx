// The variables of an application's containers. No Secret is read, and credentials are hidden.
import type { EnvVar } from "kubernetes-types/core/v1";
import { Fragment, type ReactNode } from "react";
import { useList } from "@/api/hooks";
import { CONFIG_MAPS } from "@/api/resources";
import type { ConfigMap, Container } from "@/api/types";
import { defineMessages } from "@/i18n";
import { HIDDEN, maskedValue } from "@/objects/variables";
import { podSpecOf } from "@/objects/workloads";
import { Card, Facts, ObjectLink } from "@/ui";
import type { Workload } from "./hooks";

const m = defineMessages({
  none: ["This container has no variables.", "此容器没有变量。"],
  allKeys: ["All keys of", "全部键来自"],
  hint: [
    "Values from Secrets, and values that look like credentials, are hidden.",
    "来自 Secret 的值以及看起来像凭据的值已隐藏。",
  ],
});

function rowsOf({ env = [], envFrom = [] }: Container, namespace: string, maps: ConfigMap[]) {
  const dataOf = (name?: string) => maps.find(({ metadata }) => metadata.name === name)?.data;
  const source = (kind: string, name = "") => (
    <span className="muted">
      {kind} <ObjectLink to={{ apiVersion: "v1", kind, namespace, name }} />
    </span>
  );
  const row = (name: string, value = "", from?: ReactNode): [string, ReactNode] => [
    name,
    <>
      <code>{maskedValue(name, value)}</code> {from}
    </>,
  ];

  const single = ({ name, value, valueFrom = {} }: EnvVar) => {
    const { secretKeyRef: secret, configMapKeyRef: map, fieldRef, resourceFieldRef } = valueFrom;
    if (secret) return row(name, HIDDEN, source("Secret", secret.name));
    if (map) return row(name, dataOf(map.name)?.[map.key], source("ConfigMap", map.name));
    return row(name, value ?? fieldRef?.fieldPath ?? resourceFieldRef?.resource);
  };
  const imported = envFrom.flatMap(({ prefix = "", secretRef, configMapRef }) => {
    const from = source(secretRef ? "Secret" : "ConfigMap", (secretRef ?? configMapRef)?.name);
    const data = configMapRef && dataOf(configMapRef.name);
    if (!data)
      return [
        row(
          `${prefix}*`,
          HIDDEN,
          <>
            {m.allKeys} {from}
          </>,
        ),
      ];
    return Object.entries(data).map(([key, value]) => row(prefix + key, value, from));
  });
  return [...imported, ...env.map(single)];
}

export function Variables({ namespace, workloads }: { namespace: string; workloads: Workload[] }) {
  const maps = useList(CONFIG_MAPS, { namespace }).data ?? [];

  return (
    <>
      <p className="muted">{m.hint}</p>
      {workloads.map(({ resource, object }) => {
        const { initContainers = [], containers = [] } = podSpecOf(resource, object) ?? {};
        const all = [...containers, ...initContainers];
        const { name, uid } = object.metadata;
        return (
          <Fragment key={uid}>
            {all.map((container) => {
              const rows = rowsOf(container, namespace, maps);
              const title = all.length > 1 ? `${name} · ${container.name}` : name;
              return (
                <Card key={container.name} title={title} className="variables">
                  {rows.length > 0 ? <Facts items={rows} /> : <p className="muted">{m.none}</p>}
                </Card>
              );
            })}
          </Fragment>
        );
      })}
    </>
  );
}
