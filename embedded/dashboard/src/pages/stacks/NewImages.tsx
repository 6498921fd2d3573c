// The results of a stack's check for new images, with the buttons that check now and take an update.
import { CircleArrowUp, RefreshCw } from "lucide-react";
import { useOperation } from "@/api/hooks";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import { type ImageCheck, type Stack, annotate } from "@/objects/stacks";
import { Button, Card, type Column, ErrorNotice, Notice, Prose, Status, Table } from "@/ui";
import { useMayChange } from "./links";
import { RequestButton } from "./RequestButton";

const m = defineMessages({
  title: ["Image updates", "镜像更新"],
  image: ["Image", "镜像"],
  check: ["Check now", "立即检查"],
  checked: [(time: string) => `Last checked: ${time}`, (time: string) => `上次检查：${time}`],
  available: [
    (names: string) => `There is a new image for ${names}`,
    (names: string) => `${names} 有新镜像`,
  ],
  update: ["Update", "更新"],
  updateAnyway: ["Update anyway", "仍然更新"],
  updates: [
    (names: string) => `This deploys the same project with the newest images of ${names}.`,
    (names: string) => `此操作会使用 ${names} 的最新镜像部署同一项目。`,
  ],
  copy: [
    "Before it changes a service that has data, the cluster copies the stack's data, so that you can roll back with it. The deployment warns you if it cannot.",
    "在更改有数据的服务之前，集群会复制应用栈的数据，以便你连同数据回滚。如果无法复制，部署会给出警告。",
  ],
});

const stateText = defineMessages({
  NotChecked: ["Not checked", "尚未检查"],
  UpToDate: ["Up to date", "已是最新"],
  NewImage: ["New image", "有新镜像"],
  CheckFailed: ["Check failed", "检查失败"],
  Skipped: ["Skipped", "已跳过"],
});

const TONES = {
  NotChecked: "muted",
  UpToDate: "ok",
  NewImage: "info",
  CheckFailed: "warn",
  Skipped: "muted",
} as const;

const CHECK_IMAGES = "stack.clusterd.io/check-images";

interface OfferProps {
  stack: Stack;
  services: string[];
  /** Why the new image may be unable to use the data. */
  caution?: string;
}

function Offer({ stack, services, caution }: OfferProps) {
  const names = services.join(", ");

  return (
    <Notice tone={caution ? "warn" : "info"} title={m.available(names)}>
      <div className="stack stack-notice">
        <Prose text={caution} />
        {useMayChange(stack) && (
          <RequestButton
            stack={stack}
            label={caution ? m.updateAnyway : m.update}
            icon={CircleArrowUp}
            variant={caution ? undefined : "primary"}
            danger={Boolean(caution)}
            // The cluster takes an image with a caution only for a service that the request names.
            spec={{ update: caution ? { services } : {} }}
          >
            <p>{m.updates(names)}</p>
            {caution && <Notice tone="warn">{caution}</Notice>}
            <p className="muted">{m.copy}</p>
          </RequestButton>
        )}
      </div>
    </Notice>
  );
}

export function NewImagesNotice({ stack }: { stack: Stack }) {
  // The results are those of the revision before.
  if (stack.status?.deployment?.outcome === "Deploying") return null;

  const checks = Object.entries(stack.status?.newImages?.images ?? {});
  const plain = checks.flatMap(([, { update, services }]) =>
    update && !update.caution ? services : [],
  );

  return (
    <>
      {plain.length > 0 && <Offer stack={stack} services={plain} />}
      {checks.map(
        ([name, { update, services }]) =>
          update?.caution && (
            <Offer key={name} stack={stack} services={services} caution={update.caution} />
          ),
      )}
    </>
  );
}

function imageColumns(): Column<[string, ImageCheck]>[] {
  return [
    { title: m.image, wrap: true, cell: ([name]) => <code>{name}</code> },
    {
      title: common.status,
      wrap: true,
      cell: ([, { state, message }]) => (
        <>
          <Status tone={TONES[state]}>{stateText[state]}</Status>
          <div className="muted" lang="en">
            <Prose text={message} />
          </div>
        </>
      ),
    },
  ];
}

export function ImagesCard({ stack }: { stack: Stack }) {
  const mayChange = useMayChange(stack);
  const sending = useOperation();
  const checks = stack.status?.newImages;
  if (!checks) return null;

  const asked = stack.metadata.annotations?.[CHECK_IMAGES] ?? "";
  const isChecking = sending.busy || (asked !== "" && asked !== checks.request);
  const check = () => sending.run(() => annotate(stack, CHECK_IMAGES, crypto.randomUUID()));

  return (
    <Card
      flush
      title={m.title}
      actions={
        mayChange && (
          <Button icon={RefreshCw} busy={isChecking} onClick={check}>
            {m.check}
          </Button>
        )
      }
    >
      <ErrorNotice error={sending.error} />
      <Table
        label={m.title}
        rows={Object.entries(checks.images ?? {})}
        rowKey={([name]) => name}
        columns={imageColumns()}
      />
      {checks.checkedAt && (
        <p className="card-note muted">{m.checked(formatTime(checks.checkedAt))}</p>
      )}
    </Card>
  );
}
