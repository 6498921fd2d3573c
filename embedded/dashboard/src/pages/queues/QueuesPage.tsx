// Each queue's share of the cluster, and the Jobs that wait with their reasons.
import { useMemo } from "react";
import { useList } from "@/api/hooks";
import { JOBS } from "@/api/resources";
import type { Job, KubeObject } from "@/api/types";
import { formatBytes, formatNumber, parseQuantity } from "@/format";
import { defineMessages } from "@/i18n";
import { useNamespace } from "@/router";
import { Age, Async, Card, type Column, Empty, Meter, Notice, ObjectLink, Page, Table } from "@/ui";
import { refOf } from "../shared/pods";
import "../shared/shared.css";
import {
  QUEUE_LABEL,
  type Quantities,
  type Queue,
  isWaiting,
  queueName,
  waitReason,
} from "./queues";
import { useQueues } from "./useQueues";

const m = defineMessages({
  title: ["Queues", "队列"],
  none: ["This cluster has no Queues", "此集群没有队列"],
  name: ["Name", "名称"],
  namespace: ["Namespace", "命名空间"],
  weight: ["Weight", "权重"],
  share: ["Dominant share", "主导资源份额"],
  usage: ["In use", "使用量"],
  borrowed: ["Borrowed", "借用量"],
  guarantee: ["Guarantee", "保障量"],
  limit: ["Limit", "上限"],
  admitted: ["Admitted", "已准入"],
  waiting: ["Waiting", "等待中"],
  waitingJobs: ["Waiting Jobs", "等待中的任务"],
  noJobs: ["No Job is waiting", "没有等待中的任务"],
  queue: ["Queue", "队列"],
  age: ["Age", "存在时间"],
  reason: ["Reason", "原因"],
});

const uidOf = ({ metadata }: KubeObject) => metadata.uid;

function Amounts({ of = {} }: { of: Quantities | undefined }) {
  const lines = Object.entries(of).map(([name, quantity]) => {
    const format = /memory|storage|hugepages/.test(name) ? formatBytes : formatNumber;
    return (
      <div key={name}>
        {format(parseQuantity(quantity))} <span className="muted">{name}</span>
      </div>
    );
  });
  return lines.length > 0 ? (
    <div className="amounts">{lines}</div>
  ) : (
    <span className="muted">–</span>
  );
}

function QueuesCard({ queues }: { queues: Queue[] }) {
  const count = (title: string, of: (queue: Queue) => number): Column<Queue> => ({
    title,
    cell: (queue) => formatNumber(of(queue)),
    sort: of,
    align: "right",
  });
  const columns: Column<Queue>[] = [
    { title: m.name, cell: (queue) => <ObjectLink to={refOf(queue)} /> },
    count(m.weight, ({ spec }) => spec?.weight ?? 1),
    {
      title: m.share,
      cell: ({ status }) => (
        <span className="row labelled-meter">
          <Meter value={status?.sharePercent ?? 0} max={100} tone="info" />
          {status?.sharePercent ?? 0}%<span className="muted">{status?.dominantResource}</span>
        </span>
      ),
      sort: ({ status }) => status?.sharePercent ?? 0,
    },
    { title: m.usage, cell: ({ status }) => <Amounts of={status?.usage} /> },
    { title: m.borrowed, cell: ({ status }) => <Amounts of={status?.borrowed} /> },
    { title: m.guarantee, cell: ({ spec }) => <Amounts of={spec?.guarantee} /> },
    { title: m.limit, cell: ({ spec }) => <Amounts of={spec?.limit} /> },
    count(m.admitted, ({ status }) => status?.admittedJobs ?? 0),
    count(m.waiting, ({ status }) => status?.waitingJobs ?? 0),
  ];
  return (
    <>
      {queues.map(
        ({ metadata, status }) =>
          status?.warning && (
            <Notice key={metadata.uid} tone="warn" title={metadata.name}>
              {status.warning}
            </Notice>
          ),
      )}
      <Card flush>
        <Table label={m.title} rows={queues} rowKey={uidOf} columns={columns} />
      </Card>
    </>
  );
}

function WaitingJobsCard({ queues }: { queues: Queue[] }) {
  const state = useList(JOBS, { namespace: useNamespace(), labelSelector: QUEUE_LABEL });
  const oldestFirst = useMemo(() => {
    const created = ({ metadata }: Job) => Date.parse(metadata.creationTimestamp ?? "");
    return state.data?.filter(isWaiting).sort((a, b) => created(a) - created(b));
  }, [state.data]);
  const queueOf = (job: Job) => queues.find(({ metadata }) => metadata.name === queueName(job));
  const reasonOf = (job: Job) => waitReason(job, queueOf(job));
  const nameCell = (job: Job) => (
    <>
      <ObjectLink to={refOf(job)} />
      <div className="only-on-phone muted">{reasonOf(job)}</div>
    </>
  );

  const columns: Column<Job>[] = [
    { title: m.name, cell: nameCell, wrap: true },
    { title: m.namespace, cell: ({ metadata }) => metadata.namespace },
    { title: m.queue, cell: queueName, sort: queueName },
    { title: m.age, cell: ({ metadata }) => <Age time={metadata.creationTimestamp} /> },
    { title: m.reason, cell: reasonOf, wrap: true },
  ];
  return (
    <Card title={m.waitingJobs} flush>
      <Async state={{ ...state, data: oldestFirst }}>
        {(jobs) => (
          <Table
            label={m.waitingJobs}
            rows={jobs}
            rowKey={uidOf}
            columns={columns}
            empty={<Empty title={m.noJobs} />}
          />
        )}
      </Async>
    </Card>
  );
}

export function QueuesPage() {
  const state = useQueues();
  const isEmpty = state.data ? state.data.length === 0 : !state.loading && !state.error;
  return (
    <Page title={m.title}>
      {isEmpty ? (
        <Empty title={m.none} />
      ) : (
        <Async state={state}>
          {(queues) => (
            <>
              <QueuesCard queues={queues} />
              <WaitingJobsCard queues={queues} />
            </>
          )}
        </Async>
      )}
    </Page>
  );
}
