// The running operations on a claim with their progress, and the results of the latest.
import { useList } from "@/api/hooks";
import { VOLUME_OPERATIONS } from "@/api/resources";
import type { PersistentVolumeClaim, VolumeOperation } from "@/api/types";
import { formatBytes } from "@/format";
import { defineMessages } from "@/i18n";
import { Age, Card, Meter, ObjectLink, Prose, Status, Table } from "@/ui";
import { refTo } from "../cells";
import { common } from "../names";
import { isFinished, operationsOf } from "./claims";

const m = defineMessages({
  title: ["Operations", "操作"],
  progress: ["Progress", "进度"],
});

const FINISHED_SHOWN = 3;
const TONES = { Pending: "muted", Running: "info", Succeeded: "ok", Failed: "error" } as const;

function phaseCell({ status }: VolumeOperation) {
  const phase = status?.phase ?? "Pending";
  return <Status tone={TONES[phase]}>{phase}</Status>;
}

function progressCell(operation: VolumeOperation) {
  const { doneBytes = 0, totalBytes = 0 } = operation.status ?? {};
  if (isFinished(operation) || doneBytes + totalBytes === 0) return "–";
  if (totalBytes === 0) return formatBytes(doneBytes);

  return (
    <div className="allocation">
      <Meter value={doneBytes} max={totalBytes} tone="info" />
      {formatBytes(doneBytes)} / {formatBytes(totalBytes)}
    </div>
  );
}

export function Operations({ claim }: { claim: PersistentVolumeClaim }) {
  const { namespace, name } = claim.metadata;
  const all = operationsOf(name, useList(VOLUME_OPERATIONS, { namespace }).data ?? []);
  if (all.length === 0) return null;

  const running = all.filter((operation) => !isFinished(operation)).length;
  return (
    <Card flush title={m.title}>
      <Table
        label={m.title}
        rows={all.slice(0, running + FINISHED_SHOWN)}
        rowKey={({ metadata }) => metadata.uid}
        columns={[
          { title: common.name, cell: (operation) => <ObjectLink to={refTo(operation)} /> },
          { title: common.type, cell: ({ spec }) => spec.type },
          { title: common.status, cell: phaseCell },
          {
            title: common.message,
            cell: ({ status }) => <Prose text={status?.message} />,
            wrap: true,
          },
          { title: m.progress, cell: progressCell },
          {
            title: common.age,
            cell: ({ metadata }) => <Age time={metadata.creationTimestamp} />,
            align: "right",
          },
        ]}
      />
    </Card>
  );
}
