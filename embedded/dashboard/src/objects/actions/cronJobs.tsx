// Runs, suspends and resumes a CronJob.
import { readExactly, request, requestJson } from "@/api/client";
import { FIELD_MANAGER, patchObject } from "@/api/objects";
import { JOBS, apiVersionOf, objectUrl, resourceUrl } from "@/api/resources";
import type { CronJob, Job } from "@/api/types";
import { defineMessages } from "@/i18n";
import { navigate, objectPath } from "@/router";
import { Notice } from "@/ui";
import { refTo } from "../cells";
import { type ActionProps, Confirm } from "./Confirm";

export const cronJobText = defineMessages({
  run: ["Run now", "立即运行"],
  suspend: ["Suspend", "挂起"],
  resume: ["Resume", "恢复"],
});
const m = defineMessages({
  runHint: [
    "A Job is created from the template. The schedule stays as it is.",
    "将根据模板创建一个 Job，调度计划保持不变。",
  ],
  overlap: [
    "The concurrency policy does not apply to this run, so it may overlap with another.",
    "并发策略不适用于本次运行，因此它可能与其他运行重叠。",
  ],
  started: ["Job created", "已创建 Job"],
  suspendHint: [
    "No more Jobs are scheduled. Those that are running continue.",
    "不再调度新的 Job，正在运行的 Job 不受影响。",
  ],
  suspended: ["suspended", "已挂起"],
  resumeHint: [
    "Jobs are scheduled again. If a run was missed, one may start at once.",
    "将重新调度 Job。如果错过了某次运行，可能会立即启动一次。",
  ],
  resumed: ["resumed", "已恢复"],
});

/** Returns the Job that `kubectl create job --from=cronjob/NAME` would create. */
function manualJob({ apiVersion, kind, metadata: { name, uid }, spec }: CronJob) {
  const template = spec?.jobTemplate;
  return {
    apiVersion: apiVersionOf(JOBS),
    kind: JOBS.kind,
    metadata: {
      generateName: `${name}-manual-`,
      labels: template?.metadata?.labels,
      annotations: {
        "cronjob.kubernetes.io/instantiate": "manual",
        ...template?.metadata?.annotations,
      },
      ownerReferences: [{ apiVersion, kind, name, uid, controller: true }],
    },
    spec: template?.spec,
  };
}

export function RunNowDialog(props: ActionProps) {
  const cronJob: CronJob = props.object;
  const run = async () => {
    const exact = await readExactly<CronJob>(await request(objectUrl(props.resource, cronJob)));
    const job = await requestJson<Job>(resourceUrl(JOBS, cronJob.metadata.namespace), {
      method: "POST",
      query: { fieldManager: FIELD_MANAGER },
      body: manualJob(exact),
    });
    navigate(objectPath(refTo(job)));
  };

  return (
    <Confirm {...props} label={cronJobText.run} done={m.started} run={run}>
      <p>{m.runHint}</p>
      {cronJob.spec?.concurrencyPolicy !== "Allow" && <Notice tone="warn">{m.overlap}</Notice>}
    </Confirm>
  );
}

export function SuspendDialog(props: ActionProps) {
  const run = () => patchObject(props, { spec: { suspend: true } });
  return (
    <Confirm {...props} label={cronJobText.suspend} done={m.suspended} run={run}>
      <p>{m.suspendHint}</p>
    </Confirm>
  );
}

export function ResumeDialog(props: ActionProps) {
  const run = () => patchObject(props, { spec: { suspend: false } });
  return (
    <Confirm {...props} label={cronJobText.resume} done={m.resumed} run={run}>
      <p>{m.resumeHint}</p>
    </Confirm>
  );
}
