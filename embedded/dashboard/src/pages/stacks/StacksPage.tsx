// The Compose stacks, each with its services. A stack is the objects that have its label.
import { Layers } from "lucide-react";
import { useList } from "@/api/hooks";
import { DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, PVCS, SERVICES } from "@/api/resources";
import type { DaemonSet, Deployment, Job } from "@/api/types";
import { defineMessages } from "@/i18n";
import { common, kindTitle } from "@/objects/names";
import { SERVICE_LABEL, STACKS, STACK_LABEL, type Stack, findStack } from "@/objects/stacks";
import { Link, listPath, useNamespace } from "@/router";
import type { Verdict } from "@/status";
import {
  Age,
  Async,
  Badge,
  Card,
  type Column,
  Command,
  Empty,
  ObjectLink,
  Page,
  Status,
  Table,
} from "@/ui";
import { useApplications } from "../applications/hooks";
import { type ApplicationReport, applicationPath, healthBadge } from "../applications/model";
import { verdictsOf } from "../diagnosis/model";
import { groupBy, refOf } from "../shared/pods";
import { WorkloadStatus } from "../shared/WorkloadStatus";
import { NewApplicationLink } from "./links";
import { ScheduleStatus } from "./ScheduleStatus";

const m = defineMessages({
  title: ["Stacks", "应用栈"],
  service: ["Service", "服务"],
  image: ["Image", "镜像"],
  logs: ["Logs", "日志"],
  stopped: ["Stopped", "已停止"],
  none: ["No stacks", "没有应用栈"],
});

type Workload = Deployment | DaemonSet | Job;
type Verdicts = ReadonlyMap<string, Verdict>;

function serviceStatus(workload: Workload, verdicts: Verdicts, stack: Stack | undefined) {
  const service = workload.metadata.labels?.[SERVICE_LABEL] ?? "";
  const schedule = new Map(Object.entries(stack?.status?.schedules ?? {})).get(service);

  if (schedule) return <ScheduleStatus schedule={schedule} />;
  if (stack?.status?.stopped?.includes(service)) return <Status tone="muted">{m.stopped}</Status>;
  return <WorkloadStatus workload={workload} verdicts={verdicts} />;
}

function serviceColumns(verdicts: Verdicts, stack: Stack | undefined): Column<Workload>[] {
  return [
    {
      title: m.service,
      cell: (workload) => (
        <ObjectLink to={refOf(workload)}>{workload.metadata.labels?.[SERVICE_LABEL]}</ObjectLink>
      ),
    },
    {
      title: common.status,
      cell: (workload) => serviceStatus(workload, verdicts, stack),
    },
    { title: common.type, cell: ({ kind }) => kind, className: "not-on-phone" },
    {
      title: m.image,
      cell: ({ spec }) => <code>{spec?.template.spec?.containers[0]?.image}</code>,
      className: "not-on-phone",
    },
    {
      title: common.age,
      cell: ({ metadata }) => <Age time={metadata.creationTimestamp} />,
      className: "not-on-phone",
    },
    {
      title: "",
      align: "right",
      cell: (workload) => (
        <ObjectLink to={refOf(workload)} tab="logs">
          {m.logs}
        </ObjectLink>
      ),
    },
  ];
}

interface CardProps {
  services: Workload[];
  stacks: Stack[];
  report?: ApplicationReport;
  isStale: boolean;
}

function StackCard({ services, stacks, report, isStale }: CardProps) {
  const { namespace = "", labels } = services[0]?.metadata ?? {};
  const name = labels?.[STACK_LABEL] ?? "";
  const filter = `${STACK_LABEL}=${name}`;
  const stack = findStack(stacks, namespace, name);
  const application = report?.applications?.find(
    (one) => one.kind === "stack" && one.namespace === namespace && one.name === name,
  );
  const health = report && application && healthBadge(application, report, isStale);

  return (
    <Card
      flush
      title={
        application ? (
          <>
            <Link to={applicationPath(application)}>{name}</Link>{" "}
            {health && <Badge tone={health.tone}>{health.text}</Badge>}
          </>
        ) : (
          name
        )
      }
      actions={
        <span className="muted">
          {common.namespace} {namespace}
        </span>
      }
    >
      <Table
        label={name}
        rows={services}
        rowKey={({ metadata }) => metadata.uid}
        columns={serviceColumns(verdictsOf(report), stack)}
      />
      <div className="toolbar card-note">
        {[PODS, SERVICES, PVCS].map((resource) => (
          <Link key={resource.kind} to={`${listPath(resource, filter)}&namespace=${namespace}`}>
            {kindTitle(resource)}
          </Link>
        ))}
      </div>
    </Card>
  );
}

export function StacksPage() {
  const namespace = useNamespace();
  const selection = { namespace, labelSelector: STACK_LABEL };
  const lists = [
    useList(DEPLOYMENTS, selection),
    useList(DAEMON_SETS, selection),
    useList(JOBS, selection),
  ];

  const objects = useList(STACKS, { namespace }).data ?? [];

  const workloads = lists.flatMap((list): Workload[] => list.data ?? []);
  const stacks = groupBy(
    workloads,
    ({ metadata }) => `${metadata.namespace}/${metadata.labels?.[STACK_LABEL]}`,
  );
  const diagnosis = useApplications(stacks.size > 0 ? namespace : undefined);

  const loading = lists.some((list) => list.loading);
  const error = lists.find((list) => list.error)?.error;
  const data = !loading && lists.some((list) => list.data) ? [...stacks] : undefined;

  return (
    <Page title={m.title} actions={<NewApplicationLink />}>
      <Async state={{ data, error, loading }}>
        {(found) =>
          found.map(([key, services]) => (
            <StackCard
              key={key}
              services={services}
              stacks={objects}
              report={diagnosis.data}
              isStale={Boolean(diagnosis.error)}
            />
          ))
        }
      </Async>
      {data?.length === 0 && (
        <Empty title={m.none} icon={Layers}>
          <Command text="clusterd ctl stack deploy -c compose.yaml NAME" />
        </Empty>
      )}
    </Page>
  );
}
