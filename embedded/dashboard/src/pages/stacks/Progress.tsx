// The latest request to a stack, and how far the cluster has come with each service.
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import type { Operation, Rollout, ServiceProgress, Stack } from "@/objects/stacks";
import { Badge, Card, type Column, Notice, ObjectLink, Prose, Status, Table } from "@/ui";
import { OUTCOME_TONES, outcomeText } from "./badges";

const m = defineMessages({
  progress: ["Progress", "进度"],
  waiting: ["Waiting for the cluster to begin.", "正在等待集群开始处理。"],
  preparing: [
    "The cluster checks the project and fetches its images. Nothing has changed yet.",
    "集群正在检查项目并获取镜像，尚未做任何更改。",
  ],
  unchanged: ["Nothing was changed", "未做任何更改"],
  deployment: ["Deployment", "部署"],
  revision: [(n: number) => `Revision ${n}`, (n: number) => `修订版本 ${n}`],
  stop: ["Stop", "停止"],
  start: ["Start", "启动"],
  restart: ["Restart", "重启"],
  service: ["Service", "服务"],
  details: ["Details", "详情"],
  logs: ["Logs", "日志"],
});

const phaseText = defineMessages({
  Waiting: ["Waiting", "等待中"],
  Starting: ["Starting", "正在启动"],
  Started: ["Started", "已启动"],
  Ready: ["Ready", "就绪"],
  Completed: ["Completed", "已完成"],
  Failed: ["Failed", "失败"],
  Skipped: ["Skipped", "已跳过"],
  Stopping: ["Stopping", "正在停止"],
  Stopped: ["Stopped", "已停止"],
});

const PHASE_TONES = {
  Waiting: "muted",
  Starting: "info",
  Started: "info",
  Ready: "ok",
  Completed: "ok",
  Failed: "error",
  Skipped: "warn",
  Stopping: "info",
  Stopped: "muted",
} as const;

/** The status has an operation only if no deployment has followed it. */
export function latestRequest({ status }: Stack): Operation | Rollout | undefined {
  return status?.operation ?? status?.deployment;
}

export function isWaiting({ metadata, status }: Stack): boolean {
  return (status?.observedGeneration ?? 0) < (metadata.generation ?? 0);
}

function serviceColumns(namespace: string | undefined): Column<[string, ServiceProgress]>[] {
  return [
    { title: m.service, cell: ([name]) => name },
    {
      title: common.status,
      cell: ([, { phase }]) => <Status tone={PHASE_TONES[phase]}>{phaseText[phase]}</Status>,
    },
    {
      title: m.details,
      wrap: true,
      cell: ([, { message, pod }]) => (
        <>
          <span lang="en">
            <Prose text={message} />
          </span>{" "}
          {pod && (
            <ObjectLink to={{ apiVersion: "v1", kind: "Pod", namespace, name: pod }} tab="logs">
              {m.logs}
            </ObjectLink>
          )}
        </>
      ),
    },
  ];
}

function titleOf(request: Operation | Rollout): string {
  if ("action" in request) return m[request.action];
  return request.revision > 0 ? m.revision(request.revision) : m.deployment;
}

export function Progress({ stack }: { stack: Stack }) {
  const request = latestRequest(stack);
  if (isWaiting(stack)) return <Notice tone="info">{m.waiting}</Notice>;
  if (!request) return null;

  const { outcome, message } = request;
  const { stage, notes = [], warnings = [] }: Partial<Rollout> = "stage" in request ? request : {};
  const services = Object.entries(request.services ?? {});
  const tone = OUTCOME_TONES[outcome];

  return (
    <section aria-label={m.progress}>
      <Card
        flush
        title={titleOf(request)}
        actions={
          <span role="status">
            <Badge tone={tone}>{outcomeText[outcome]}</Badge>
          </span>
        }
      >
        {outcome === "Deploying" && stage === "Preparing" && !message && (
          <Notice tone="info">{m.preparing}</Notice>
        )}
        {message && (
          <Notice tone={tone} title={outcome === "Refused" && m.unchanged}>
            <Prose text={message} />
          </Notice>
        )}
        {warnings.map((text) => (
          <Notice key={text} tone="warn">
            <Prose text={text} />
          </Notice>
        ))}
        {services.length > 0 && (
          <Table
            label={m.progress}
            rows={services}
            rowKey={([name]) => name}
            columns={serviceColumns(stack.metadata.namespace)}
          />
        )}
        {notes.length > 0 && (
          <div className="card-note muted" lang="en">
            {notes.map((text, index) => (
              <div key={index}>
                <Prose text={text} />
              </div>
            ))}
          </div>
        )}
      </Card>
    </section>
  );
}
