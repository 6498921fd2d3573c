// How full a claim's volume is now.
import { useAsync } from "@/api/hooks";
import type { PersistentVolumeClaim } from "@/api/types";
import { formatBytes } from "@/format";
import { defineMessages } from "@/i18n";
import { Meter } from "@/ui";
import { queryInstant } from "../shared/prometheus";
import { volumeStat } from "./charts";

const m = defineMessages({
  unmeasured: [
    "No recent sample. Usage is measured while a pod mounts the volume.",
    "暂无最新数据。仅在有 Pod 挂载存储卷时测量用量。",
  ],
  disabled: ["Unknown, because monitoring is disabled", "监控已停用，用量未知"],
});

const REFRESH_MS = 15_000;

async function loadUsage(claim: PersistentVolumeClaim, signal: AbortSignal) {
  const [used, capacity] = await Promise.all(
    ["used_bytes", "capacity_bytes"].map(async (name) => {
      const { data } = await queryInstant(volumeStat(claim, name), undefined, "", signal);
      return data.resultType === "vector" ? data.result[0]?.value[1] : undefined;
    }),
  );
  return used && capacity ? { used: Number(used), capacity: Number(capacity) } : null;
}

export function ClaimUsage({ claim }: { claim: PersistentVolumeClaim }) {
  const { data, error } = useAsync(
    (signal) => loadUsage(claim, signal),
    [claim.metadata.uid],
    REFRESH_MS,
  );
  if (error)
    return <span className="muted">{error.code === 404 ? m.disabled : error.message}</span>;
  if (!data) return <span className="muted">{data === null ? m.unmeasured : "–"}</span>;

  return (
    <div className="allocation">
      <Meter value={data.used} max={data.capacity} />
      {formatBytes(data.used)} / {formatBytes(data.capacity)}
    </div>
  );
}
