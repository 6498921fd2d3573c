// The Summary tab: metadata and conditions of every kind, and sections for the common kinds.
import type { ReactNode } from "react";
import { useTable } from "@/api/hooks";
import {
  CRON_JOBS,
  INGRESSES,
  JOBS,
  NODES,
  PODS,
  PVCS,
  type Resource,
  SERVICES,
  isOneOf,
  resourceId,
} from "@/api/resources";
import { type Condition, type KubeObject, type Pod, fieldAt, isRecord } from "@/api/types";
import type { Selection, TableRow } from "@/api/watch";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { UsageCharts } from "@/pages";
import type { Tone } from "@/status";
import { Age, Async, Badge, Card, Facts, Labels, ObjectLink, Status, Table } from "@/ui";
import { cellText, isUnhealthy, ownColumns, renderCell, tableColumns } from "../cells";
import { ClaimSections } from "../claims/ClaimSections";
import { columnTitle, common, kindTitle } from "../names";
import { ObjectTable } from "../ObjectTable";
import { useOwned } from "../pods/useOwned";
import { podSelection, podSpecOf } from "../workloads";
import { Containers } from "./Containers";
import { Fields } from "./Fields";
import { DataEntries, IngressRules, NodeResources, ServicePorts } from "./kinds";

/** This annotation repeats the object, including the values of a Secret. */
const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";
const m = defineMessages({
  details: ["Details", "详情"],
  metadata: ["Metadata", "元数据"],
  created: ["Created", "创建时间"],
  owner: ["Owner", "属主"],
  labels: ["Labels", "标签"],
  annotations: ["Annotations", "注解"],
  finalizers: ["Finalizers", "终结器"],
  account: ["Service account", "服务账号"],
  conditions: ["Conditions", "状况"],
  changed: ["Changed", "变更时间"],
  spec: ["Specification", "规约"],
  none: ["None", "无"],
});

interface Props {
  resource: Resource;
  object: KubeObject;
  row: TableRow | undefined;
}

export function Summary({ resource, object, row }: Props) {
  const { namespace, name } = object.metadata;
  const spec = podSpecOf(resource, object);
  const selection = isOneOf(resource, NODES)
    ? { fieldSelector: `spec.nodeName=${name}` }
    : podSelection(resource, object);
  const details = detailFacts({ resource, object, row });
  return (
    <>
      <div className="grid">
        {details.length > 0 && (
          <Card title={m.details}>
            <Facts items={details} />
          </Card>
        )}
        <Metadata object={object} />
      </div>
      {isOneOf(resource, PVCS) && <ClaimSections claim={object} />}
      {!spec && <KindSection resource={resource} object={object} />}
      {isOneOf(resource, INGRESSES) && <UsageCharts object={object} />}
      {selection && <Related resource={PODS} selection={selection} owner={{ resource, object }} />}
      {isOneOf(resource, CRON_JOBS) && (
        <Related resource={JOBS} selection={{ namespace }} owner={{ resource, object }} />
      )}
      {spec && (
        <Containers
          spec={spec}
          namespace={namespace}
          status={isOneOf(resource, PODS) ? (object as Pod).status : undefined}
        />
      )}
      <Conditions object={object} />
    </>
  );
}

function detailFacts({ resource, object, row }: Props): [string, ReactNode][] {
  const spec = podSpecOf(resource, object);
  const indexes = ownColumns(
    row?.columns ?? [],
    ({ name }) => !spec || !["Containers", "Images"].includes(name),
  );
  const facts = indexes.flatMap((index): [string, ReactNode][] =>
    row && cellText(row, index)
      ? [[columnTitle(row.columns[index]?.name ?? ""), renderCell(row, index)]]
      : [],
  );
  if (spec?.serviceAccountName) {
    const { namespace } = object.metadata;
    const account = {
      apiVersion: "v1",
      kind: "ServiceAccount",
      namespace,
      name: spec.serviceAccountName,
    };
    facts.push([m.account, <ObjectLink to={account} />]);
  }
  return facts;
}

function Metadata({ object }: { object: KubeObject }) {
  const { namespace, creationTimestamp, ownerReferences, labels, finalizers, uid } =
    object.metadata;
  const annotations = Object.entries(object.metadata.annotations ?? {}).filter(
    ([key]) => key !== LAST_APPLIED,
  );
  const owners = ownerReferences?.map((owner) => (
    <div key={owner.uid}>
      {owner.kind} <ObjectLink to={{ ...owner, namespace }} />
    </div>
  ));
  return (
    <Card title={m.metadata}>
      <Facts
        items={[
          [
            common.namespace,
            namespace && (
              <ObjectLink to={{ apiVersion: "v1", kind: "Namespace", name: namespace }} />
            ),
          ],
          [
            m.created,
            creationTimestamp && (
              <>
                {formatTime(creationTimestamp)}{" "}
                <span className="muted">
                  (<Age time={creationTimestamp} />)
                </span>
              </>
            ),
          ],
          [m.owner, owners],
          [m.labels, labels && <Labels labels={labels} />],
          [
            m.annotations,
            annotations.length > 0 && (
              <details>
                <summary>{annotations.length}</summary>
                <Labels labels={Object.fromEntries(annotations)} />
              </details>
            ),
          ],
          [m.finalizers, finalizers?.join(", ")],
          ["UID", uid && <span className="mono">{uid}</span>],
        ]}
      />
    </Card>
  );
}

function KindSection({ resource, object }: Omit<Props, "row">) {
  if (isOneOf(resource, NODES)) return <NodeResources node={object} />;
  if (isOneOf(resource, SERVICES)) return <ServicePorts service={object} />;
  if (isOneOf(resource, INGRESSES)) return <IngressRules ingress={object} />;
  if (["configmaps", "secrets"].includes(resourceId(resource)))
    return <DataEntries object={object} />;
  const without = (value: unknown, ...keys: string[]) =>
    Object.entries(isRecord(value) ? value : {}).filter(([key]) => !keys.includes(key));
  const content = without(object, "apiVersion", "kind", "metadata", "status");
  const isOnlySpec = content.length === 1 && isRecord(fieldAt(object, "spec"));
  const sections = [
    { title: m.spec, fields: isOnlySpec ? without(fieldAt(object, "spec")) : content },
    {
      title: common.status,
      fields: without(
        fieldAt(object, "status"),
        ...(conditionsOf(object).length > 0 ? ["conditions"] : []),
      ),
    },
  ];
  return sections.map(
    ({ title, fields }) =>
      fields.length > 0 && (
        <Card key={title} title={title}>
          <Fields value={Object.fromEntries(fields)} />
        </Card>
      ),
  );
}

function Related({
  resource,
  selection,
  owner,
}: {
  resource: Resource;
  selection: Selection;
  owner: Omit<Props, "row">;
}) {
  const state = useOwned(owner.resource, owner.object, useTable(resource, selection));
  const rows = (state.data ?? []).toSorted(
    (a, b) => Number(isUnhealthy(b)) - Number(isUnhealthy(a)),
  );
  const title = kindTitle(resource);
  return (
    <Card flush title={title} actions={state.data && <Badge>{rows.length}</Badge>}>
      <Async state={state}>
        {() => (
          <ObjectTable
            resource={resource}
            selection={selection}
            rows={rows}
            columns={tableColumns(resource, rows, { withNamespace: !selection.namespace })}
            empty={m.none}
          />
        )}
      </Async>
    </Card>
  );
}

/** Returns the conditions if they have the usual shape. A custom kind may define any other. */
function conditionsOf(object: KubeObject): Condition[] {
  const conditions = fieldAt(object, "status", "conditions");
  const isCondition = (value: unknown) =>
    isRecord(value) &&
    typeof value.type === "string" &&
    Object.values(value).every((field) => field === null || typeof field !== "object");
  return Array.isArray(conditions) && conditions.every(isCondition)
    ? (conditions as Condition[])
    : [];
}

function conditionTone({ type, status, reason }: Condition): Tone {
  if (reason === "PodCompleted") return "muted";
  if (status === "Unknown" && ["BackedUp", "StandbyReady"].includes(type)) return "muted";
  const isProblem =
    /Pressure$|Unavailable|Unreachable|Fail|Error|Degraded|Stalled|Denied|Limited|DisruptionTarget/.test(
      type,
    );
  if (isProblem) return status === "False" ? "ok" : "warn";
  return status === "True" ? "ok" : "warn";
}

function Conditions({ object }: { object: KubeObject }) {
  const conditions = conditionsOf(object);
  if (conditions.length === 0) return null;
  return (
    <Card flush title={m.conditions}>
      <Table
        label={m.conditions}
        rows={conditions}
        rowKey={({ type }) => type}
        columns={[
          { title: common.type, cell: ({ type }) => type },
          {
            title: common.status,
            cell: (one) => <Status tone={conditionTone(one)}>{String(one.status)}</Status>,
          },
          { title: common.reason, cell: ({ reason }) => reason },
          { title: common.message, cell: ({ message }) => message, wrap: true },
          {
            title: m.changed,
            cell: (one) => <Age time={one.lastTransitionTime} />,
            align: "right",
          },
        ]}
      />
    </Card>
  );
}
