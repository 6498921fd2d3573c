// The live details of one object of any kind.
import { SearchX } from "lucide-react";
import { type ReactElement, useMemo } from "react";
import { useList, useObject, useTable } from "@/api/hooks";
import {
  JOBS,
  NAMESPACES,
  NODES,
  PODS,
  PVCS,
  SERVICES,
  type ServedResource,
  apiVersionOf,
  isOneOf,
} from "@/api/resources";
import type { KubeObject, Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import {
  ObjectChanges,
  ObjectDiagnosis,
  PodLogs,
  QueueNotice,
  UsageCharts,
  pathVerdict,
  useExplanation,
} from "@/pages";
import { verdictsOf } from "@/pages/diagnosis/model";
import { refKey } from "@/pages/shared/pods";
import { Link, listPath, navigate, objectPath, useParam } from "@/router";
import { Async, Badge, Empty, Page, Tabs } from "@/ui";
import { Actions } from "./actions/Actions";
import { RevisionsTab } from "./actions/revisions";
import { refTo, rowStatus } from "./cells";
import { NodeDrains } from "./drains/NodeDrains";
import { OrphanedDraft, YamlTab } from "./editor/YamlTab";
import { ObjectEvents } from "./Events";
import { kindTitle } from "./names";
import { useOwned } from "./pods/useOwned";
import { Summary } from "./summary/Summary";
import { TerminalTab } from "./Terminal";
import { ROLLING, WORKLOADS, podSelection } from "./workloads";

const m = defineMessages({
  summary: ["Summary", "摘要"],
  logs: ["Logs", "日志"],
  terminal: ["Terminal", "终端"],
  usage: ["Usage", "用量"],
  revisions: ["Revisions", "修订版本"],
  events: ["Events", "事件"],
  changes: ["Changes", "变更"],
  yaml: ["YAML", "YAML"],
  terminating: ["Terminating", "正在终止"],
  missing: [(kind: string) => `This ${kind} does not exist`, (kind: string) => `此 ${kind} 不存在`],
  missingHint: ["It may have been deleted.", "它可能已被删除。"],
  searchLogs: ["Search its logs", "搜索它的日志"],
});

interface Props {
  resource: ServedResource;
  namespace: string | undefined;
  name: string;
}

export function ObjectPage({ resource, namespace, name }: Props) {
  const state = useObject(resource, namespace, name);
  const [tab] = useParam("tab");
  const row = useTable(resource, { namespace, name }).data?.[0];
  const object = state.data;
  const subject = { apiVersion: apiVersionOf(resource), kind: resource.kind, namespace, name };
  const diagnosis = useExplanation(object ? { ...subject, resource: resource.plural } : undefined);

  const verdict = diagnosis.data && !diagnosis.error ? pathVerdict(diagnosis.data) : undefined;
  const problem = verdictsOf(diagnosis.data).get(refKey(subject));
  const own = row && rowStatus(row);
  const isDeleting = object?.metadata.deletionTimestamp;
  const status = isDeleting
    ? ({ text: m.terminating, tone: "warn" } as const)
    : own?.tone === "ok"
      ? (problem ?? own)
      : (own ?? verdict);
  const logQuery = new URLSearchParams({ namespace: namespace ?? "", q: `pod:${name}` });
  return (
    <Page
      title={name}
      fill={["logs", "terminal", "yaml"].includes(tab)}
      status={status && <Badge tone={status.tone}>{status.text}</Badge>}
      subtitle={
        <>
          <Link to={listPath(resource)}>{kindTitle(resource)}</Link>
          {namespace && ` / ${namespace}`}
        </>
      }
      actions={object && <Actions resource={resource} object={object} />}
    >
      {object === null && <OrphanedDraft />}
      <Async state={state}>
        {(found) =>
          found ? (
            <Details
              resource={resource}
              object={found}
              summary={
                <>
                  {isOneOf(resource, NODES) && <NodeDrains node={found} />}
                  {isOneOf(resource, JOBS) && <QueueNotice job={found} />}
                  <ObjectDiagnosis state={diagnosis} />
                  <Summary resource={resource} object={found} row={row} />
                </>
              }
            />
          ) : (
            <Empty title={m.missing(resource.kind)} icon={SearchX}>
              {m.missingHint}{" "}
              {isOneOf(resource, PODS) && (
                <Link to={`/logs?${logQuery.toString()}`}>{m.searchLogs}</Link>
              )}
            </Empty>
          )
        }
      </Async>
      {object === null && tab === "changes" && <ObjectChanges objects={[subject]} />}
    </Page>
  );
}

function Details({
  resource,
  object,
  summary,
}: {
  resource: ServedResource;
  object: KubeObject;
  summary: ReactElement;
}) {
  const [requested] = useParam("tab");
  const selection = podSelection(resource, object);
  const selected = useOwned(resource, object, useList(selection && PODS, selection));
  const isPod = isOneOf(resource, PODS);
  const pods = useMemo(
    () => (isPod ? [object as Pod] : (selected.data ?? [])),
    [isPod, object, selected.data],
  );
  const runsPods = isPod || selection !== undefined;
  const withPods = (content: ReactElement) =>
    selection ? <Async state={selected}>{() => content}</Async> : content;
  // A tab that does not apply to the kind is false.
  const contents = {
    summary,
    logs: runsPods && withPods(<PodLogs pods={pods} owners={[object]} />),
    terminal:
      runsPods &&
      !isOneOf(resource, SERVICES) &&
      withPods(<TerminalTab namespace={object.metadata.namespace} pods={pods} />),
    usage: isOneOf(resource, PODS, NODES, NAMESPACES, PVCS, ...WORKLOADS) && (
      <UsageCharts object={object} />
    ),
    revisions: isOneOf(resource, ...ROLLING) && (
      <RevisionsTab resource={resource} object={object} />
    ),
    events: <ObjectEvents object={object} pods={pods} />,
    changes: <ObjectChanges objects={[refTo(object)]} />,
    yaml: <YamlTab resource={resource} object={object} />,
  };
  const tabs = (Object.keys(contents) as (keyof typeof contents)[]).filter(
    (name) => contents[name],
  );
  const tab = tabs.find((name) => name === requested) ?? "summary";
  return (
    <>
      <Tabs
        value={tab}
        onChange={(name) =>
          navigate(objectPath(refTo(object), name === "summary" ? undefined : name))
        }
        tabs={tabs.map((value) => ({ value, label: m[value] }))}
      />
      {contents[tab]}
    </>
  );
}
