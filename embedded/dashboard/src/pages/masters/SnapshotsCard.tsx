// Lists the snapshots that this master can see, and saves new ones.
import { Archive, Camera } from "lucide-react";
import { requestJson } from "@/api/client";
import { useAsync, useOperation } from "@/api/hooks";
import { formatBytes, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import {
  Age,
  Async,
  Button,
  Card,
  type Column,
  Empty,
  ErrorNotice,
  Facts,
  Table,
  toast,
} from "@/ui";
import "./masters.css";

const m = defineMessages({
  title: ["Snapshots", "快照"],
  save: ["Save a snapshot", "保存快照"],
  saved: [(name: string) => `Saved ${name}`, (name: string) => `已保存 ${name}`],
  location: ["Location", "位置"],
  onMaster: [(name: string) => `on ${name}`, (name: string) => `位于 ${name}`],
  schedule: ["Schedule", "计划"],
  retention: [(n: number) => `keeps the newest ${n}`, (n: number) => `保留最新的 ${n} 个`],
  noSchedule: [
    "None. Set snapshot-schedule on the masters to take snapshots automatically.",
    "无。在主节点上设置 snapshot-schedule 即可自动创建快照。",
  ],
  encryption: ["Encryption", "加密"],
  encrypted: ["With the configured passphrase", "使用已配置的口令"],
  generated: [
    (file: string) => `Scheduled snapshots, with the generated passphrase in ${file}`,
    (file: string) => `定时快照使用 ${file} 中自动生成的口令加密`,
  ],
  unencrypted: [
    "None. A snapshot contains every Secret; set snapshot-passphrase-file to encrypt it.",
    "无。快照包含所有 Secret，设置 snapshot-passphrase-file 即可加密。",
  ],
  name: ["Name", "名称"],
  type: ["Type", "类型"],
  manual: ["Manual", "手动"],
  scheduled: ["Scheduled", "定时"],
  takenAt: ["Taken", "创建时间"],
  size: ["Size", "大小"],
  age: ["Age", "距今"],
  none: ["No snapshots", "没有快照"],
  noneHint: [
    "A snapshot holds all objects and the cluster's keys, but no volume data.",
    "快照包含所有对象和集群密钥，但不包含存储卷中的数据。",
  ],
});

const PATH = "/clusterd/v1/snapshots";
const REFRESH_MS = 60_000;

interface Snapshot {
  name: string;
  sizeBytes: number;
  takenAt: string;
  manual: boolean;
}

interface Listing {
  master: string;
  location: string;
  schedule: string | null;
  retention: number;
  encrypted: boolean;
  generatedPassphraseFile?: string | null;
  snapshots: Snapshot[];
}

function Settings({
  listing: { master, location, schedule, retention, encrypted, generatedPassphraseFile: file },
}: {
  listing: Listing;
}) {
  const configured = encrypted ? m.encrypted : m.unencrypted;
  const annotated = (value: string, note: string | false) => (
    <>
      <code>{value}</code> <span className="muted">{note}</span>
    </>
  );
  return (
    <Facts
      items={[
        [m.location, annotated(location, !location.startsWith("s3:") && m.onMaster(master))],
        [m.schedule, schedule ? annotated(schedule, m.retention(retention)) : m.noSchedule],
        [m.encryption, file ? m.generated(file) : configured],
      ]}
    />
  );
}

export function SnapshotsCard() {
  const state = useAsync((signal) => requestJson<Listing>(PATH, { signal }), [], REFRESH_MS);
  const saving = useOperation();
  const save = async () => {
    const { name } = await requestJson<{ name: string }>(PATH, { method: "POST" });
    toast(m.saved(name));
    state.reload();
  };
  const columns: Column<Snapshot>[] = [
    { title: m.name, cell: ({ name }) => <code>{name}</code>, wrap: true },
    { title: m.type, cell: ({ manual }) => (manual ? m.manual : m.scheduled) },
    {
      title: m.takenAt,
      cell: ({ takenAt }) => formatTime(takenAt),
      sort: ({ takenAt }) => takenAt,
    },
    {
      title: m.size,
      cell: ({ sizeBytes }) => formatBytes(sizeBytes),
      sort: ({ sizeBytes }) => sizeBytes,
      align: "right",
    },
    { title: m.age, cell: ({ takenAt }) => <Age time={takenAt} />, align: "right" },
  ];
  const empty = (
    <Empty title={m.none} icon={Archive}>
      {m.noneHint}
    </Empty>
  );
  const button = (
    <Button icon={Camera} busy={saving.busy} onClick={() => saving.run(save)}>
      {m.save}
    </Button>
  );
  return (
    <Card title={m.title} actions={state.error?.code !== 403 && button} flush>
      <ErrorNotice error={saving.error} />
      <Async state={state}>
        {(listing) => (
          <>
            <div className="snapshot-settings">
              <Settings listing={listing} />
            </div>
            <Table
              label={m.title}
              rows={listing.snapshots.toSorted((a, b) => b.takenAt.localeCompare(a.takenAt))}
              rowKey={({ name }) => name}
              columns={columns}
              empty={empty}
            />
          </>
        )}
      </Async>
    </Card>
  );
}
