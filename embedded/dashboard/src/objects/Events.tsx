// Events, newest first: those of a namespace, and those of one object.
import { useList } from "@/api/hooks";
import { EVENTS } from "@/api/resources";
import type { Event, KubeObject, Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import { useNamespace, useParam } from "@/router";
import {
  Age,
  Async,
  Card,
  Checkbox,
  type Column,
  Empty,
  ObjectLink,
  Page,
  SearchInput,
  Status,
  Table,
  Toolbar,
} from "@/ui";
import { common } from "./names";

const m = defineMessages({
  title: ["Events", "事件"],
  filter: ["Filter", "筛选"],
  warnings: ["Only warnings", "仅显示警告"],
  lastSeen: ["Last seen", "最近发生"],
  object: ["Object", "对象"],
  count: ["Count", "次数"],
  empty: ["No recent events", "最近没有事件"],
});

function lastSeen({ series, lastTimestamp, eventTime, metadata }: Event): number {
  return Date.parse(
    series?.lastObservedTime ?? lastTimestamp ?? eventTime ?? metadata.creationTimestamp ?? "",
  );
}

const count = (event: Event) => event.series?.count ?? event.count ?? 1;

function EventTable({ events, withNamespace }: { events: Event[]; withNamespace?: boolean }) {
  const namespace = (event: Event) => event.involvedObject.namespace ?? "";
  const columns: Column<Event>[] = [
    {
      title: m.lastSeen,
      cell: (event) => <Age time={lastSeen(event)} />,
      sort: (event) => -lastSeen(event),
      width: 8,
    },
    {
      title: common.reason,
      cell: ({ type, reason }) => (
        <Status tone={type === "Warning" ? "warn" : "info"}>{reason}</Status>
      ),
      sort: ({ reason = "" }) => reason,
    },
    ...(withNamespace ? [{ title: common.namespace, cell: namespace, sort: namespace }] : []),
    {
      title: m.object,
      cell: ({ involvedObject: { kind = "", name = "", ...rest } }) => (
        <>
          <span className="muted">{kind}</span> <ObjectLink to={{ ...rest, kind, name }} />
        </>
      ),
      sort: ({ involvedObject }) => involvedObject.name ?? "",
    },
    { title: common.message, cell: ({ message }) => message, wrap: true },
    { title: m.count, cell: count, sort: count, align: "right" },
  ];
  const revision = (event: Event) => Number(event.metadata.resourceVersion);
  const rows = events.toSorted((a, b) => lastSeen(b) - lastSeen(a) || revision(b) - revision(a));
  return (
    <Card flush>
      <Table
        label={m.title}
        rows={rows}
        rowKey={({ metadata }) => metadata.uid}
        columns={columns}
        empty={<Empty title={m.empty} />}
      />
    </Card>
  );
}

export function EventsPage() {
  const namespace = useNamespace();
  const [filter, setFilter] = useParam("q");
  const [warnings, setWarnings] = useParam("warnings");
  const state = useList(EVENTS, { namespace, fieldSelector: warnings && "type=Warning" });
  const words = filter.toLowerCase().split(/\s+/);
  const matches = ({ reason, message, involvedObject: { kind, namespace, name } }: Event) => {
    const text = [reason, message, kind, namespace, name].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  };
  return (
    <Page title={m.title}>
      <Toolbar>
        <SearchInput label={m.filter} value={filter} onChange={setFilter} />
        <Checkbox
          label={m.warnings}
          checked={warnings !== ""}
          onChange={(on) => setWarnings(on ? "1" : "")}
        />
      </Toolbar>
      <Async state={state}>
        {(events) => <EventTable events={events.filter(matches)} withNamespace={!namespace} />}
      </Async>
    </Page>
  );
}

/** Shows the events of an object, of its pods, and of the controllers of those. */
export function ObjectEvents({ object, pods }: { object: KubeObject; pods: Pod[] }) {
  const { namespace, name, uid } = object.metadata;
  const hasOthers = pods.some(({ metadata }) => metadata.uid !== uid);
  // The events of a node carry its name in place of its UID.
  const own =
    object.kind === "Node"
      ? `involvedObject.kind=Node,involvedObject.name=${name}`
      : `involvedObject.uid=${uid}`;
  const state = useList(EVENTS, { namespace, fieldSelector: hasOthers ? "" : own });
  const related = pods.flatMap(({ metadata }) => [metadata, ...(metadata.ownerReferences ?? [])]);
  const uids = new Set([uid, ...related.map((one) => one.uid)]);
  const isRelated = ({ involvedObject }: Event) => !hasOthers || uids.has(involvedObject.uid ?? "");
  return (
    <Async state={state}>{(events) => <EventTable events={events.filter(isRelated)} />}</Async>
  );
}
