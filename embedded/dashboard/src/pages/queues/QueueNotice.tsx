// Says on a Job's page why it waits in its queue.
import type { Job } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Notice } from "@/ui";
import { isWaiting, queueName, waitReason } from "./queues";
import { useQueues } from "./useQueues";

const m = defineMessages({
  title: [
    (name: string) => `Waiting in queue ${name}`,
    (name: string) => `正在队列 ${name} 中等待`,
  ],
});

export function QueueNotice({ job }: { job: Job }) {
  const queue = useQueues().data?.find(({ metadata }) => metadata.name === queueName(job));
  if (!isWaiting(job)) return null;
  return (
    <Notice tone="info" title={m.title(queueName(job))}>
      {waitReason(job, queue)}
    </Notice>
  );
}
