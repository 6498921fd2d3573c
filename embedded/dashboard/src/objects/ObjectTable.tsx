// The table of a list of objects. That of pods also has their usage, and actions on several at once.
import { type ReactNode, useMemo, useState } from "react";
import { PODS, type Resource, isOneOf } from "@/api/resources";
import type { Selection, TableRow } from "@/api/watch";
import { type Column, Table, type TableProps } from "@/ui";
import { kindTitle } from "./names";
import { BulkActions, useBulkActions } from "./pods/BulkActions";
import { useUsageColumns } from "./pods/usageColumns";

interface Props extends Pick<TableProps<TableRow>, "fill" | "order"> {
  resource: Resource;
  /** What the rows were listed with. */
  selection: Selection;
  rows: TableRow[];
  /** The last one is the age. */
  columns: Column<TableRow>[];
  empty: ReactNode;
}

const uidOf = ({ metadata }: TableRow) => metadata.uid;

function PodTable({ resource, selection, columns, ...table }: Props) {
  const usage = useUsageColumns(selection);
  const allColumns = useMemo(() => columns.toSpliced(-1, 0, ...usage), [columns, usage]);
  const actions = useBulkActions(selection.namespace);
  const [keys, setKeys] = useState<ReadonlySet<string>>(new Set());

  // An action must not reach pods that the filter hides.
  const selected = table.rows.filter((row) => keys.has(uidOf(row)));
  const checkboxes = { keys, onChange: setKeys, nameOf: (row: TableRow) => row.metadata.name };

  return (
    <>
      <Table
        {...table}
        label={kindTitle(resource)}
        rowKey={uidOf}
        columns={allColumns}
        checkboxes={actions.length > 0 ? checkboxes : undefined}
      />
      <BulkActions actions={actions} selected={selected} onClear={() => setKeys(new Set())} />
    </>
  );
}

export function ObjectTable(props: Props) {
  if (isOneOf(props.resource, PODS)) return <PodTable {...props} />;

  // The objects of an aggregated API may have no UID.
  const rowKey = ({ metadata }: TableRow) => `${metadata.namespace}/${metadata.name}`;
  return <Table {...props} label={kindTitle(props.resource)} rowKey={rowKey} />;
}
