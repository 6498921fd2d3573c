// Renders the columns that the server defines for each kind.
import type { ReactNode } from "react";
import { PODS, isOneOf, type Resource } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import type { TableColumn, TableRow } from "@/api/watch";
import { parseAge } from "@/format";
import { defineMessages } from "@/i18n";
import type { ObjectRef } from "@/router";
import { type Verdict, statusTone } from "@/status";
import { Age, type Column, ObjectLink, Status } from "@/ui";
import { columnTitle, common } from "./names";

const m = defineMessages({ suspended: ["Suspended", "已挂起"], problem: ["Problem", "问题"] });

const WIDTH_MAX = 48;

/** A row whose problem does not show in the server's columns. */
export interface JudgedRow extends TableRow {
  verdict?: Verdict;
}

export function refTo({ apiVersion, kind, metadata: { namespace, name } }: KubeObject): ObjectRef {
  return { apiVersion, kind, namespace, name };
}

export function cellText(row: TableRow, index: number): string {
  const value = row.cells[index] ?? "";
  const text = typeof value === "string" ? value : JSON.stringify(value);
  if (["<none>", "<unset>"].includes(text)) return "";
  // The age in "3 (5m ago)" would not advance.
  return row.columns[index]?.name === "Restarts" ? text.replace(/ \(.*\)$/, "") : text;
}

const textOf = (row: TableRow, name: string) =>
  cellText(
    row,
    row.columns.findIndex((column) => column.name === name),
  );

/** Returns whether `text` is a ratio such as "2/3" with something missing. */
function isIncomplete(text: string): boolean {
  const [, have, want] = /^(\d+)\/(\d+)$/.exec(text) ?? [];
  return Number(have) < Number(want);
}

/** Summarizes a row by its verdict, by its Status or Phase column, or else by its counts of pods. */
export function rowStatus(row: JudgedRow): Verdict | undefined {
  if (row.verdict) return row.verdict;
  if (textOf(row, "Suspend") === "True") return { text: m.suspended, tone: "muted" };

  const text = textOf(row, "Status") || textOf(row, "Phase");
  const ready = textOf(row, "Ready");
  if (text)
    return { text, tone: text === "Running" && isIncomplete(ready) ? "warn" : statusTone(text) };
  const desired = textOf(row, "Desired") || ready.split("/")[1];
  if (!ready || !desired) {
    if (ready !== "True" && ready !== "False") return undefined;
    return { text: `${columnTitle("Ready")} ${ready}`, tone: ready === "True" ? "ok" : "warn" };
  }
  const counts = ["Ready", "Up-to-date"].map((name) => ({
    name,
    have: parseInt(textOf(row, name)),
  }));
  const lacking = counts.find(({ have }) => have < Number(desired));
  const { name, have } = lacking ?? { name: "Ready", have: parseInt(ready) };
  return { text: `${columnTitle(name)} ${have}/${desired}`, tone: lacking ? "warn" : "ok" };
}

export const isUnhealthy = (row: TableRow) =>
  ["warn", "error"].includes(rowStatus(row)?.tone ?? "");

/** Returns the time of a cell that holds an age. */
function cellTime(row: TableRow, index: number): number | undefined {
  const { type, name } = row.columns[index] ?? {};
  const isAge = type === "date" || name === "Last Schedule";
  const seconds = isAge ? parseAge(cellText(row, index)) : undefined;
  return seconds === undefined ? undefined : row.receivedAt - 1000 * seconds;
}

export function renderCell(row: TableRow, index: number): ReactNode {
  const [text, time, name] = [cellText(row, index), cellTime(row, index), row.columns[index]?.name];
  if (!text) return <span className="muted">–</span>;
  if (time !== undefined) return <Age time={time} />;
  if (name === "Node") return <ObjectLink to={{ apiVersion: "v1", kind: "Node", name: text }} />;
  const status = rowStatus(row);
  const summarizes =
    status?.text === text || status?.text.startsWith(`${columnTitle(name ?? "")} `);
  if (status && summarizes) return <Status tone={status.tone}>{text}</Status>;
  return <span title={text.length > WIDTH_MAX ? text : undefined}>{text}</span>;
}

/** Returns the indexes of the columns other than the name and the age, which come from the metadata. */
export function ownColumns(
  columns: TableColumn[],
  keep: (column: TableColumn) => boolean,
): number[] {
  const isMetadata = ({ name, format }: TableColumn) =>
    format === "name" || ["Name", "Age", "Created At"].includes(name);
  return columns.flatMap((column, index) => (!isMetadata(column) && keep(column) ? [index] : []));
}

function RowStatus({ row }: { row: TableRow }) {
  const status = rowStatus(row);
  return status && <Status tone={status.tone}>{status.text}</Status>;
}

function NameCell({ row }: { row: TableRow }) {
  return (
    <div className="name-cell">
      <ObjectLink to={refTo(row)} />
      <span className="only-on-phone">
        <RowStatus row={row} />
      </span>
    </div>
  );
}

export function tableColumns(
  resource: Resource,
  rows: JudgedRow[],
  { wide = false, withNamespace = false },
): Column<TableRow>[] {
  const textColumn = (title: string, text: (row: TableRow) => string) => {
    const longest = rows.reduce((most, row) => Math.max(most, text(row).length), title.length);
    return { title, cell: text, sort: text, width: Math.min(WIDTH_MAX, longest) };
  };
  const definitions = rows[0]?.columns ?? [];
  const isShown = ({ name, priority }: TableColumn) =>
    wide || !priority || (isOneOf(resource, PODS) && ["IP", "Node"].includes(name));
  const created = (row: TableRow) => row.metadata.creationTimestamp ?? "";
  const verdictColumn = {
    ...textColumn(m.problem, (row: JudgedRow) => row.verdict?.text ?? ""),
    cell: (row: JudgedRow) => row.verdict && <RowStatus row={row} />,
    className: "not-on-phone",
  };
  return [
    {
      ...textColumn(common.name, (row) => row.metadata.name),
      cell: (row) => <NameCell row={row} />,
    },
    ...(withNamespace ? [textColumn(common.namespace, (row) => row.metadata.namespace ?? "")] : []),
    ...(rows.some(({ verdict }) => verdict) ? [verdictColumn] : []),
    ...ownColumns(definitions, isShown).map((index) => ({
      ...textColumn(columnTitle(definitions[index]?.name ?? ""), (row) => cellText(row, index)),
      cell: (row: TableRow) => renderCell(row, index),
      className: definitions[index]?.name === "Status" ? "not-on-phone" : undefined,
      sort: (row: TableRow) => {
        const time = cellTime(row, index);
        return time === undefined ? cellText(row, index) : -time;
      },
    })),
    {
      title: common.age,
      cell: (row) => <Age time={created(row)} />,
      sort: (row) => -Date.parse(created(row)),
      align: "right",
      width: 5,
    },
  ];
}
