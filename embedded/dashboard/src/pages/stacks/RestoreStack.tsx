// Restores a whole stack from its backups. The server chooses the revision and the backups.
import { useState } from "react";
import { useAsync } from "@/api/hooks";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { type Stack, stackName } from "@/objects/stacks";
import { navigate } from "@/router";
import { Async, FormDialog, Notice, SelectField, Table, TextField } from "@/ui";
import { stackPath } from "./links";
import { Problems } from "./Problems";
import { BusyNotice } from "./RequestButton";
import { type RestorePlan, planRestore, submitRestore } from "./service";

export const restoreText = defineMessages({ title: ["Restore from backups", "从备份恢复"] });
const m = defineMessages({
  restore: ["Restore", "恢复"],
  choice: ["What to restore", "恢复内容"],
  newest: ["The newest backups", "最新的备份"],
  earlier: ["The last backups up to a time", "某一时间之前最后的备份"],
  undo: ["What the last restore has replaced", "上次恢复所替换的内容"],
  time: ["Time", "时间"],
  revision: [
    (n: number, time: string) => `This restores revision ${n} of ${time}, with this data:`,
    (n: number, time: string) => `此操作会恢复 ${time} 的修订版本 ${n} 及以下数据：`,
  ],
  data: ["Data", "数据"],
  copy: ["As of", "数据时间"],
  action: ["Action", "操作"],
  warning: [
    "The services restart, and no longer see what was written since then. The nodes keep the replaced data for a limited time.",
    "服务将重启，且不再能看到此后写入的数据。节点会将被替换的数据保留一段时间。",
  ],
});

const CHOICES = ["newest", "earlier", "undo"] as const;

function Plan({ plan }: { plan: RestorePlan }) {
  if (plan.problems.length > 0) return <Problems tone="error" list={plan.problems} />;

  return (
    <>
      <p>{m.revision(plan.revision, formatTime(plan.revisionTime))}</p>
      <Table
        label={m.data}
        rows={plan.items}
        rowKey={({ description, node }) => `${node}/${description}`}
        columns={[
          { title: m.data, wrap: true, cell: ({ description }) => description },
          { title: m.copy, wrap: true, cell: ({ time }) => formatTime(time ?? undefined) },
          { title: m.action, wrap: true, cell: ({ action }) => action },
        ]}
      />
      <Notice tone="warn">{m.warning}</Notice>
    </>
  );
}

export function RestoreStackDialog({ stack, onClose }: { stack: Stack; onClose: () => void }) {
  const [choice, setChoice] = useState<(typeof CHOICES)[number]>("newest");
  const [time, setTime] = useState("");

  // An input without a valid time gives null.
  const at = choice === "earlier" ? (new Date(time).toJSON() as string | null) : undefined;
  const name = stackName(stack);
  const wish = { namespace: stack.metadata.namespace ?? "", name, undo: choice === "undo" };
  const state = useAsync(
    async (signal) => (at === null ? undefined : planRestore({ ...wish, at }, signal)),
    [choice, at],
  );
  const plan = state.data?.problems.length === 0 ? state.data.plan : undefined;

  async function run() {
    if (plan === undefined || at === null) return;
    await submitRestore({ ...wish, at }, plan).catch((error: unknown) => {
      state.reload();
      throw error;
    });
    navigate(stackPath(stack));
  }

  return (
    <FormDialog
      wide
      danger
      title={`${restoreText.title}: ${name}`}
      label={m.restore}
      disabled={plan === undefined || state.loading}
      run={run}
      onClose={onClose}
    >
      <SelectField
        label={m.choice}
        value={choice}
        options={CHOICES.map((value) => ({ value, label: m[value] }))}
        onChange={setChoice}
      />
      {choice === "earlier" && (
        <TextField label={m.time} type="datetime-local" value={time} onChange={setTime} />
      )}
      <Async state={state}>{(found) => found && <Plan plan={found} />}</Async>
      <BusyNotice stack={stack} />
    </FormDialog>
  );
}
