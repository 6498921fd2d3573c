// A sortable table. It renders only a part of its rows, so that thousands stay fast.
import { ArrowDown, ArrowUp } from "lucide-react";
import { type KeyboardEvent, type ReactNode, useMemo, useState } from "react";
import { defineMessages } from "@/i18n";
import { Button } from "./controls";
import { Empty } from "./feedback";

/** The height of a row in a table with `fill`. The style sheet has the same value. */
const ROW_PIXELS = 36;
const EXTRA_ROWS = 10;
const PAGE_ROWS = 50;
const COLLATOR = new Intl.Collator("en", { numeric: true });
const m = defineMessages({
  empty: ["Nothing to show", "暂无内容"],
  select: [(name: string) => `Select ${name}`, (name: string) => `选择 ${name}`],
  selectAll: ["Select all", "全选"],
  more: [(n: number) => `Show more (${n} hidden)`, (n: number) => `显示更多（还有 ${n} 项）`],
});

export interface Column<T> {
  title: string;
  cell: (row: T) => ReactNode;
  sort?: (row: T) => string | number;
  align?: "right";
  /** Long text continues on further lines. Not for tables with `fill`. */
  wrap?: boolean;
  /** The width in characters, which keeps a column steady while other rows scroll into view. */
  width?: number;
  /** For the heading and the cells. */
  className?: string;
}

/** The index of the sort column plus one. It is negative for descending order, and 0 for none. */
type Order = number;

/** A checkbox in front of each row. */
interface Checkboxes<T> {
  /** The `rowKey` of each checked row. */
  keys: ReadonlySet<string>;
  onChange: (keys: ReadonlySet<string>) => void;
  nameOf: (row: T) => string;
}

export interface TableProps<T> {
  label: string;
  rows: readonly T[];
  rowKey: (row: T) => string;
  columns: Column<T>[];
  /** The table takes the remaining height and scrolls. Otherwise it grows on request. */
  fill?: boolean;
  empty?: ReactNode;
  /** For a caller that keeps the order itself. */
  order?: [Order, (order: Order) => void];
  checkboxes?: Checkboxes<T>;
}

function sortRows<T>(rows: readonly T[], columns: Column<T>[], order: Order): readonly T[] {
  const key = columns[Math.abs(order) - 1]?.sort;
  if (!key) return rows;
  const compare = (a: string | number, b: string | number) =>
    typeof a === "number" && typeof b === "number" ? a - b : COLLATOR.compare(String(a), String(b));
  return rows
    .map((row) => ({ row, value: key(row) }))
    .sort((a, b) => Math.sign(order) * compare(a.value, b.value))
    .map(({ row }) => row);
}

function focusAdjacentRow(event: KeyboardEvent): void {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const row = (event.target as HTMLElement).closest("a")?.closest("tr");
  const [next, previous] = [row?.nextElementSibling, row?.previousElementSibling];
  const target = { ArrowDown: next, j: next, ArrowUp: previous, k: previous }[event.key];
  const link = target?.querySelector("a");
  if (!link) return;
  event.preventDefault();
  link.focus({ preventScroll: true });
  link.scrollIntoView({ block: "nearest" });
}

/** Checks or unchecks the rows with the keys `own`. */
function RowCheckbox({
  label,
  own,
  keys,
  onChange,
}: { label: string; own: string[] } & Pick<Checkboxes<never>, "keys" | "onChange">) {
  const isChecked = own.every((key) => keys.has(key));
  const toggle = () => {
    const changed = new Set(keys);
    for (const key of own) {
      if (isChecked) changed.delete(key);
      else changed.add(key);
    }
    onChange(changed);
  };

  return (
    <label className="checkbox">
      <input type="checkbox" aria-label={label} checked={isChecked} onChange={toggle} />
    </label>
  );
}

function Header<T>({
  columns,
  order: [order, setOrder],
  checkbox,
}: Required<Pick<TableProps<T>, "columns" | "order">> & { checkbox: ReactNode }) {
  const cells = columns.map(({ title, sort, align, width, className }, index) => {
    const isSorted = Math.abs(order) === index + 1;
    const Arrow = order > 0 ? ArrowUp : ArrowDown;
    return (
      <th
        key={index}
        className={className}
        style={{ textAlign: align, width: width && `${width + 4}ch` }}
        aria-sort={isSorted ? (order > 0 ? "ascending" : "descending") : undefined}
      >
        {sort ? (
          <button type="button" onClick={() => setOrder(isSorted ? -order : index + 1)}>
            {title}
            {isSorted && <Arrow size={12} />}
          </button>
        ) : (
          title
        )}
      </th>
    );
  });
  return (
    <thead>
      <tr>
        {checkbox && <th className="table-checkbox">{checkbox}</th>}
        {cells}
      </tr>
    </thead>
  );
}

export function Table<T>({
  label,
  rows,
  rowKey,
  columns,
  fill,
  empty,
  order,
  checkboxes,
}: TableProps<T>) {
  const ownOrder = useState(0);
  const [sortOrder] = order ?? ownOrder;
  const sorted = useMemo(() => sortRows(rows, columns, sortOrder), [rows, columns, sortOrder]);
  const [topRow, setTopRow] = useState(0);
  const [limit, setLimit] = useState(PAGE_ROWS);
  const count = fill
    ? Math.ceil(Math.max(screen.height, innerHeight) / ROW_PIXELS) + 2 * EXTRA_ROWS
    : limit;
  const start = fill ? Math.max(0, Math.min(topRow - EXTRA_ROWS, rows.length - count)) : 0;
  const below = Math.max(0, rows.length - start - count);
  const spacer = (size: number) =>
    size > 0 && <tr aria-hidden style={{ height: size * ROW_PIXELS }} />;
  return (
    <div
      className={fill ? "table table-fill fill" : "table"}
      onScroll={(event) => setTopRow(Math.floor(event.currentTarget.scrollTop / ROW_PIXELS))}
    >
      {rows.length === 0 ? (
        typeof empty === "object" ? (
          empty
        ) : (
          <Empty title={typeof empty === "string" ? empty : m.empty} />
        )
      ) : (
        <table aria-label={label} aria-rowcount={rows.length + 1}>
          <Header
            columns={columns}
            order={order ?? ownOrder}
            checkbox={
              checkboxes && (
                <RowCheckbox {...checkboxes} label={m.selectAll} own={rows.map(rowKey)} />
              )
            }
          />
          <tbody onKeyDown={focusAdjacentRow}>
            {spacer(start)}
            {sorted.slice(start, start + count).map((row, offset) => (
              <tr key={rowKey(row)} aria-rowindex={start + offset + 2}>
                {checkboxes && (
                  <td className="table-checkbox">
                    <RowCheckbox
                      {...checkboxes}
                      label={m.select(checkboxes.nameOf(row))}
                      own={[rowKey(row)]}
                    />
                  </td>
                )}
                {columns.map(({ cell, align, wrap, className }, index) => (
                  <td
                    key={index}
                    className={wrap ? "wrap" : className}
                    style={{ textAlign: align }}
                  >
                    {cell(row)}
                  </td>
                ))}
              </tr>
            ))}
            {fill && spacer(below)}
          </tbody>
        </table>
      )}
      {!fill && below > 0 && (
        <Button variant="ghost" className="table-more" onClick={() => setLimit(limit * 2)}>
          {m.more(below)}
        </Button>
      )}
    </div>
  );
}
