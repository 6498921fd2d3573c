// Queues, and why a Job waits in one.
import type { Resource } from "@/api/resources";
import type { Job, KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { conditionOf, hasCondition } from "../shared/pods";

const m = defineMessages({
  suspended: ["The Job is suspended.", "该任务已暂停。"],
  behind: [(job: string) => `Waiting behind ${job}.`, (job: string) => `正在 ${job} 之后排队。`],
  waiting: ["Waiting for its turn.", "正在排队。"],
});

export type Quantities = Record<string, string | number>;

export interface Queue extends KubeObject {
  spec?: { weight?: number; guarantee?: Quantities; limit?: Quantities };
  status?: {
    admittedJobs?: number;
    waitingJobs?: number;
    usage?: Quantities;
    borrowed?: Quantities;
    sharePercent?: number;
    dominantResource?: string;
    nextJob?: string;
    message?: string;
    warning?: string;
  };
}

export const QUEUES: Resource<Queue> = {
  group: "scheduling.clusterd.io",
  version: "v1alpha1",
  plural: "queues",
  kind: "Queue",
  namespaced: false,
};
export const QUEUE_LABEL = "scheduling.clusterd.io/queue";

export function queueName({ metadata }: KubeObject): string {
  return metadata.labels?.[QUEUE_LABEL] ?? "";
}

export function isWaiting(job: Job): boolean {
  const hasStarted = ["Admitted", "Complete", "Failed"].some((type) => hasCondition(job, type));
  return queueName(job) !== "" && !hasStarted && !job.status?.active;
}

/** Most Jobs behind the first of a queue have no condition that says why they wait. */
export function waitReason(job: Job, queue: Queue | null | undefined): string {
  if (job.spec?.suspend) return m.suspended;
  const own = conditionOf(job, "Admitted")?.message;
  if (own) return own;
  const { nextJob, message } = queue?.status ?? {};
  if (!nextJob) return m.waiting;
  const isNext = nextJob === `${job.metadata.namespace}/${job.metadata.name}`;
  return isNext ? (message ?? m.waiting) : m.behind(nextJob);
}
