// The variables of an application's containers. No Secret is read, and credentials are hidden.
import { Fragment, type ReactNode } from "react";
import { useList } from "@/api/hooks";
import { CONFIG_MAPS } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { HIDDEN, maskedValue } from "@/objects/variables";
import { podSpecOf } from "@/objects/workloads";
import type { ObjectRef } from "@/router";
import { Card, Facts, ObjectLink } from "@/ui";
import { type Variable, environmentOf } from "./environment";
import type { Workload } from "./hooks";

const m = defineMessages({
  none: ["This container has no variables.", "此容器没有变量。"],
  allKeys: ["All keys of", "全部键来自"],
  overrides: ["Overrides the value from", "已覆盖以下来源的值："],
  overridesEntry: ["Overrides an earlier entry of the same name", "已覆盖前面的同名条目"],
  mayLose: ["A key of the same name would win if it is in", "如果以下来源有同名键，则以其为准："],
  hint: [
    "Values from Secrets, and values that look like credentials, are hidden.",
    "来自 Secret 的值以及看起来像凭据的值已隐藏。",
  ],
});

function SourceLink({ source }: { source: ObjectRef }) {
  return (
    <>
      {source.kind} <ObjectLink to={source} />
    </>
  );
}

function Value({ variable }: { variable: Variable }) {
  const { name, value, source, standsForAll, overridden, rival } = variable;

  return (
    <>
      <code>{value === undefined ? HIDDEN : maskedValue(name, value)}</code>{" "}
      <span className="muted">
        {standsForAll && `${m.allKeys} `}
        {source && <SourceLink source={source} />}
        {overridden.map((earlier, index) => (
          <div key={index}>
            {earlier ? (
              <>
                {m.overrides} <SourceLink source={earlier} />
              </>
            ) : (
              m.overridesEntry
            )}
          </div>
        ))}
        {rival && (
          <div>
            {m.mayLose} <SourceLink source={rival} />
          </div>
        )}
      </span>
    </>
  );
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
              const rows = environmentOf(container, namespace, maps).map(
                (variable): [string, ReactNode] => [variable.name, <Value variable={variable} />],
              );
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
