// Lists who changed what and when, with the differences.
import { History as HistoryIcon } from "lucide-react";
import { useAsync } from "@/api/hooks";
import { serverNow } from "@/clock";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { DiffLine } from "@/objects/editor/Diff";
import type { ObjectRef } from "@/router";
import { Age, Async, Badge, Card, Empty, ObjectLink } from "@/ui";
import { isUnserved } from "../diagnosis/model";
import { Warnings } from "../shared/availability";
import {
  type Change,
  type Difference,
  type History,
  REFRESH_MS,
  differenceLines,
  getChanges,
  getChangesBefore,
  objectFilter,
} from "./history";
import "./changes.css";

const m = defineMessages({
  title: ["Changes", "变更"],
  before: ["Changes before the failure", "故障前的变更"],
  recent: ["Recent changes", "最近的变更"],
  create: ["Created", "创建"],
  update: ["Changed", "更改"],
  delete: ["Deleted", "删除"],
  added: ["added", "新增"],
  changed: ["changed", "更改"],
  removed: ["removed", "移除"],
  actingAs: [
    (person: string, user: string) => `${person} as ${user}`,
    (person: string, user: string) => `${person}（以 ${user} 身份）`,
  ],
  truncated: [
    "There are older changes: see clusterd ctl changes.",
    "还有更早的变更，请使用 clusterd ctl changes 查看。",
  ],
  none: ["No recorded changes", "没有变更记录"],
  noneHint: [
    "The history leaves out status and the writes of controllers.",
    "变更历史不包含状态以及控制器的写入。",
  ],
  unserved: ["No change history is available", "无法提供变更历史"],
  unservedHint: [
    "It is disabled, or the cluster runs a release without it. That of a member is only for the hub's administrators.",
    "该功能已停用，或集群的版本不支持。成员集群的变更历史仅对中心集群的管理员开放。",
  ],
});

const ACTION_TONES = { create: "ok", update: "info", delete: "error" } as const;

function authorOf({ user, impersonator }: Change): string {
  return impersonator ? m.actingAs(impersonator, user) : user;
}

export function describeChange(change: Change): string {
  const { time, action, kind, name } = change;
  return `${formatTime(time)} · ${m[action]} ${kind} ${name} · ${authorOf(change)}`;
}

function DifferenceView({ difference }: { difference: Difference }) {
  return (
    <>
      <div>
        {difference.path} <span className="muted">{m[difference.type]}</span>
      </div>
      {differenceLines(difference).map((line, index) => (
        <DiffLine key={index} line={line} />
      ))}
    </>
  );
}

function ChangeItem({ change }: { change: Change }) {
  const { time, action, group = "", kind, namespace, name, differences = [], note } = change;
  // A link needs only the group.
  const object = { apiVersion: `${group}/`, kind, namespace, name };

  return (
    <li>
      <div className="toolbar">
        <Badge tone={ACTION_TONES[action]}>{m[action]}</Badge>
        <span>
          {kind} <ObjectLink to={object} tab="changes" />
        </span>
        <span className="muted">{[namespace, authorOf(change)].filter(Boolean).join(" · ")}</span>
        <Age time={time} />
      </div>
      {differences.length > 0 && (
        <div className="diff mono">
          {differences.map((difference, index) => (
            <DifferenceView key={index} difference={difference} />
          ))}
        </div>
      )}
      {note && <p className="muted">{note}</p>}
    </li>
  );
}

export function ChangeList({ items, truncated, warnings }: History) {
  return (
    <>
      <Warnings warnings={warnings} />
      {items.length === 0 && (
        <Empty title={m.none} icon={HistoryIcon}>
          {m.noneHint}
        </Empty>
      )}
      <ol className="changes" aria-label={m.title}>
        {items.map((change, index) => (
          <ChangeItem key={index} change={change} />
        ))}
        {truncated && <li className="muted">{m.truncated}</li>}
      </ol>
    </>
  );
}

/** The objects are of one namespace. */
export function ObjectChanges({ objects }: { objects: ObjectRef[] }) {
  const query = { namespace: objects[0]?.namespace, object: objects.map(objectFilter) };
  const state = useAsync(
    (signal) => getChanges(query, signal),
    [query.namespace, query.object.join()],
    REFRESH_MS,
  );

  if (isUnserved(state.error)) return <Empty title={m.unserved}>{m.unservedHint}</Empty>;
  return (
    <Card flush>
      <Async state={state}>{(history) => <ChangeList {...history} />}</Async>
    </Card>
  );
}

/** Shows the latest changes if the time of the failure is unknown. */
export function ChangesBefore({ objects, failedAt }: { objects: ObjectRef[]; failedAt?: string }) {
  const { data } = useAsync(
    (signal) => getChangesBefore(objects, failedAt ? Date.parse(failedAt) : serverNow(), signal),
    [JSON.stringify(objects), failedAt],
    REFRESH_MS,
  );

  if (!data?.items.length) return null;
  return (
    <Card flush title={failedAt ? m.before : m.recent}>
      <ChangeList {...data} />
    </Card>
  );
}
