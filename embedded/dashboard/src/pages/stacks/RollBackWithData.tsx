// Asks for a revision together with the data that it has left, and says first what that sets aside.
import { DatabaseBackup } from "lucide-react";
import { useNow } from "@/api/hooks";
import { formatAge, formatBytes, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import type { SavedData, Stack, StackRevision } from "@/objects/stacks";
import { Facts, Notice } from "@/ui";
import { CommitName } from "./badges";
import { RequestButton } from "./RequestButton";

const m = defineMessages({
  label: ["Roll back with data", "连同数据回滚"],
  restores: [
    (n: number, time: string) => `This restores revision ${n} and its data of ${time}.`,
    (n: number, time: string) => `此操作会恢复修订版本 ${n} 及其在 ${time} 时的数据。`,
  ],
  unsuccessful: ["That revision had not succeeded.", "该修订版本当时未部署成功。"],
  commit: ["Commit", "提交"],
  restored: ["Restored", "将恢复"],
  size: ["Size", "大小"],
  leftOut: ["Not restored", "不会恢复"],
  setsAside: [
    (age: string) => `All that has been written there in the last ${age} is set aside.`,
    (age: string) => `最近 ${age}内写入其中的所有内容都将被移到一旁。`,
  ],
  kept: [
    "The nodes keep that data for a while, and a second rollback with data returns to it. All services restart, and those that the revision lacks are removed.",
    "节点会将这些数据保留一段时间，再次连同数据回滚即可恢复。所有服务都会重启，该修订版本中没有的服务将被移除。",
  ],
});

export function Lines({ lines }: { lines: string[] }) {
  return lines.map((line, index) => <div key={index}>{line}</div>);
}

function Effects({ revision, data }: { revision: StackRevision; data: SavedData }) {
  const { number, outcome, commit } = revision;

  return (
    <>
      <p>
        {m.restores(number, formatTime(data.time))} {outcome !== "Succeeded" && m.unsuccessful}
      </p>
      <Facts
        items={[
          [m.commit, commit && <CommitName commit={commit} />],
          [m.restored, <Lines lines={data.contents} />],
          [m.size, data.bytes !== undefined && formatBytes(data.bytes)],
          [m.leftOut, data.leftOut && <Lines lines={data.leftOut} />],
        ]}
      />
      <Notice tone="warn" title={m.setsAside(formatAge(data.time, useNow()))}>
        {m.kept}
      </Notice>
    </>
  );
}

interface Props {
  stack: Stack;
  /** Without it, the cluster's choice is restored. */
  to?: number;
}

/** Shows nothing unless the cluster has the revision's data. */
export function RollBackWithData({ stack, to }: Props) {
  const wanted = to ?? stack.status?.rollbackWithDataTo;
  const revision = stack.status?.history?.find(({ number }) => number === wanted);
  if (!revision?.data || revision.data.isGone) return null;

  return (
    <RequestButton
      danger
      stack={stack}
      label={m.label}
      icon={DatabaseBackup}
      variant={to === undefined ? undefined : "ghost"}
      spec={{ rollback: { withData: true, to } }}
    >
      <Effects revision={revision} data={revision.data} />
    </RequestButton>
  );
}
