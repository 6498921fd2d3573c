// The live list of any kind, with the columns that the server defines.
import "./objects.css";
import { Plus } from "lucide-react";
import { useMemo } from "react";
import { useCan, useTable } from "@/api/hooks";
import {
  DEPLOYMENTS,
  EVENTS,
  INGRESSES,
  SERVICES,
  type ServedResource,
  apiVersionOf,
  isOneOf,
  resourceId,
} from "@/api/resources";
import type { TableRow } from "@/api/watch";
import { formatNumber } from "@/format";
import { defineMessages, useTranslated } from "@/i18n";
import { useVerdicts } from "@/pages";
import { refKey, refOf } from "@/pages/shared/pods";
import { Link, useNamespace, useParam } from "@/router";
import { Async, Badge, Checkbox, Empty, Page, SearchInput, Toolbar } from "@/ui";
import { type JudgedRow, cellText, isUnhealthy, rowStatus, tableColumns } from "./cells";
import { DeployLink } from "./deploy/DeployLink";
import { EventsPage } from "./Events";
import { common, kindTitle } from "./names";
import { ObjectTable } from "./ObjectTable";

const m = defineMessages({
  filter: ["Filter", "筛选"],
  filterHint: ["Filter by text or label, such as app=web", "按文本或标签筛选，例如 app=web"],
  wide: ["All columns", "所有列"],
  unhealthy: ["Only unhealthy", "仅显示异常"],
  create: [(kind: string) => `New ${kind}`, (kind: string) => `新建 ${kind}`],
  empty: [(kinds: string) => `No ${kinds}`, (kinds: string) => `没有 ${kinds}`],
  inNamespace: [
    (name: string) => `There are none in the namespace ${name}.`,
    (name: string) => `命名空间 ${name} 中没有此类对象。`,
  ],
});

/** Every word must occur in the row's text. `key=value` and `key!=value` test a label instead. */
function matchesFilter(row: JudgedRow, words: string[]): boolean {
  const { name, namespace, labels } = row.metadata;
  return words.every((word) => {
    const [, key, negation, value] = /^([^!=]+)(!?)=(.*)$/.exec(word) ?? [];
    if (key) return (labels?.[key] === value) !== Boolean(negation);
    const texts = [
      name,
      namespace ?? "",
      row.verdict?.text ?? "",
      ...row.cells.map((_, index) => cellText(row, index)),
    ];
    return texts.some((text) => text.toLowerCase().includes(word.toLowerCase()));
  });
}

export function ListPage({ resource }: { resource: ServedResource }) {
  return isOneOf(resource, EVENTS) ? <EventsPage /> : <ObjectList resource={resource} />;
}

/** Adds its problem to each row whose own columns show none. */
function useJudgedRows(
  resource: ServedResource,
  namespace: string,
  rows: TableRow[] | undefined,
): JudgedRow[] {
  const canFail = isOneOf(resource, INGRESSES, SERVICES) || rows?.some((row) => rowStatus(row));
  const verdicts = useVerdicts(canFail ? { namespace } : undefined);

  return useMemo(
    () =>
      (rows ?? []).map((row) =>
        verdicts.size > 0 && !isUnhealthy(row)
          ? { ...row, verdict: verdicts.get(refKey(refOf(row))) }
          : row,
      ),
    [rows, verdicts],
  );
}

function ObjectList({ resource }: { resource: ServedResource }) {
  const selected = useNamespace();
  const namespace = resource.namespaced ? selected : "";
  const [filter, setFilter] = useParam("q");
  const [wide, setWide] = useParam("wide");
  const [unhealthy, setUnhealthy] = useParam("unhealthy");
  const [order, setOrder] = useParam("sort", "0");
  const state = useTable(resource, { namespace });
  const mayCreate = useCan("create", resource, { namespace }) && resource.verbs.includes("create");
  const all = useJudgedRows(resource, namespace, state.data);
  const rows = useMemo(() => {
    const words = filter.split(/[\s,]+/).filter(Boolean);
    return all.filter((row) => matchesFilter(row, words) && (!unhealthy || isUnhealthy(row)));
  }, [all, filter, unhealthy]);
  const columns = useTranslated(
    () =>
      tableColumns(resource, all, {
        wide: wide !== "",
        withNamespace: resource.namespaced && !namespace,
      }),
    [resource, all, wide, namespace],
  );
  const title = kindTitle(resource);
  const counts = rows.length === all.length ? [all.length] : [rows.length, all.length];
  const empty =
    all.length > 0 ? (
      <Empty title={common.noMatches} />
    ) : (
      <Empty title={m.empty(title)}>{namespace && m.inNamespace(namespace)}</Empty>
    );
  return (
    <Page
      fill
      title={title}
      status={
        <>
          {state.data && <Badge>{counts.map(formatNumber).join(" / ")}</Badge>}
          <span className="muted">{apiVersionOf(resource)}</span>
        </>
      }
      actions={
        <>
          {isOneOf(resource, DEPLOYMENTS) && <DeployLink />}
          {mayCreate && (
            <Link className="button" to={`/create?kind=${resourceId(resource)}`}>
              <Plus size={15} />
              {m.create(resource.kind)}
            </Link>
          )}
        </>
      }
    >
      <Toolbar>
        <SearchInput
          label={m.filter}
          placeholder={m.filterHint}
          value={filter}
          onChange={setFilter}
        />
        {(unhealthy || all.some(rowStatus)) && (
          <Checkbox
            label={m.unhealthy}
            checked={unhealthy !== ""}
            onChange={(on) => setUnhealthy(on ? "1" : "")}
          />
        )}
        {all[0]?.columns.some(({ priority }) => priority) && (
          <Checkbox
            label={m.wide}
            checked={wide !== ""}
            onChange={(on) => setWide(on ? "1" : "")}
          />
        )}
      </Toolbar>
      <Async state={state}>
        {() => (
          <ObjectTable
            fill
            resource={resource}
            selection={{ namespace }}
            rows={rows}
            columns={columns}
            order={[Number(order) || 0, (value) => setOrder(String(value))]}
            empty={empty}
          />
        )}
      </Async>
    </Page>
  );
}
