// A claim's backups and kept copies, with the buttons that make and restore one.
import { DatabaseBackup, Undo2 } from "lucide-react";
import { useState } from "react";
import { useCan, useList, useOperation } from "@/api/hooks";
import { VOLUME_BACKUPS, VOLUME_OPERATIONS } from "@/api/resources";
import type { PersistentVolumeClaim, VolumeBackup } from "@/api/types";
import { formatBytes, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { Age, Async, Badge, Button, Card, type Column, ErrorNotice, Table, toast } from "@/ui";
import { columnTitle, common } from "../names";
import { backupsOf, isInRepository, isOfEarlierClaim } from "./claims";
import { RestoreDialog } from "./RestoreDialog";
import { startOperation } from "./startOperation";

const m = defineMessages({
  title: ["Backups and retained data", "备份与保留的副本"],
  none: ["No backups", "暂无备份"],
  backUp: ["Back up now", "立即备份"],
  requested: ["backup requested", "已请求备份"],
  restore: ["Restore", "恢复"],
  earlier: ["Earlier PVC", "先前的同名声明"],
  time: ["Time", "时间"],
  size: ["Size", "大小"],
  place: ["Location", "位置"],
  repository: ["Repository", "备份仓库"],
  expires: ["Expires", "过期时间"],
});

function backupColumns(claim: PersistentVolumeClaim): Column<VolumeBackup>[] {
  return [
    {
      title: "ID",
      cell: ({ spec }) => <span className="mono">{spec.id}</span>,
      className: "not-on-phone",
    },
    {
      title: common.type,
      cell: (backup) => (
        <>
          {backup.spec.checkpoint ? "Checkpoint" : backup.spec.type}{" "}
          {isOfEarlierClaim(backup, claim) && <Badge>{m.earlier}</Badge>}
        </>
      ),
    },
    { title: m.time, cell: ({ spec }) => formatTime(spec.time), className: "not-on-phone" },
    { title: common.age, cell: ({ spec }) => <Age time={spec.time} />, align: "right" },
    {
      title: m.size,
      cell: ({ spec }) => formatBytes(spec.bytes ?? NaN),
      align: "right",
      className: "not-on-phone",
    },
    {
      title: m.place,
      className: "not-on-phone",
      cell: (backup) =>
        isInRepository(backup) ? m.repository : `${columnTitle("Node")} ${backup.spec.node}`,
    },
    { title: m.expires, cell: ({ spec }) => formatTime(spec.expires), className: "not-on-phone" },
  ];
}

export function Backups({ claim }: { claim: PersistentVolumeClaim }) {
  const { namespace, name } = claim.metadata;
  const state = useList(VOLUME_BACKUPS, { namespace });
  const mayOperate = useCan("create", VOLUME_OPERATIONS, { namespace });
  const [chosen, setChosen] = useState<VolumeBackup>();
  const creation = useOperation();

  async function backUp() {
    await startOperation(claim, { type: "Backup" });
    toast(`${name}: ${m.requested}`);
  }

  const columns = backupColumns(claim);
  if (mayOperate) {
    columns.push({
      title: "",
      className: "table-action",
      align: "right",
      cell: (backup) => (
        <Button variant="ghost" icon={Undo2} onClick={() => setChosen(backup)}>
          {m.restore}
        </Button>
      ),
    });
  }

  return (
    <>
      <Card
        flush
        title={m.title}
        actions={
          mayOperate &&
          claim.status?.phase === "Bound" && (
            <Button icon={DatabaseBackup} busy={creation.busy} onClick={() => creation.run(backUp)}>
              {m.backUp}
            </Button>
          )
        }
      >
        <ErrorNotice error={creation.error} />
        <Async state={state}>
          {(all) => (
            <Table
              label={m.title}
              rows={backupsOf(claim, all)}
              rowKey={({ metadata }) => metadata.uid}
              columns={columns}
              empty={m.none}
            />
          )}
        </Async>
      </Card>
      {chosen && (
        <RestoreDialog claim={claim} backup={chosen} onClose={() => setChosen(undefined)} />
      )}
    </>
  );
}
