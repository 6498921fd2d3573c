// Words a stack's status in a few words, for the card and the heading of its application.
import { defineMessages } from "@/i18n";
import type { Commit, Stack } from "@/objects/stacks";
import type { Verdict } from "@/status";
import { Badge } from "@/ui";
import type { Application } from "../applications/model";

export const outcomeText = defineMessages({
  Deploying: ["Deploying", "正在部署"],
  InProgress: ["In progress", "进行中"],
  Succeeded: ["Succeeded", "成功"],
  Failed: ["Failed", "失败"],
  Refused: ["Refused", "被拒绝"],
  Overtaken: ["Overtaken", "已被后续请求取代"],
});

export const OUTCOME_TONES = {
  Deploying: "info",
  InProgress: "info",
  Succeeded: "ok",
  Failed: "error",
  Refused: "error",
  Overtaken: "muted",
} as const;

export const gitText = defineMessages({
  Loading: ["Reading the repository", "正在读取仓库"],
  NeedsVariables: ["A commit needs variables", "提交缺少变量"],
  NeedsApproval: ["A commit needs approval", "提交等待批准"],
  Building: ["Building a commit", "正在构建提交"],
  Deploying: ["Deploying a commit", "正在部署提交"],
  Current: ["Up to date", "已是最新"],
  Failed: ["A commit has failed", "提交部署失败"],
  unreadable: ["The repository cannot be read", "无法读取仓库"],
});

export const GIT_TONES = {
  Loading: "info",
  NeedsVariables: "warn",
  NeedsApproval: "warn",
  Building: "info",
  Deploying: "info",
  Current: "ok",
  Failed: "error",
} as const;

const m = defineMessages({
  notDeployed: ["Not deployed", "尚未部署"],
  removing: ["Removing", "正在移除"],
  newImages: [(names: string) => `New image: ${names}`, (names: string) => `有新镜像：${names}`],
  copy: [(name: string) => `Copy of ${name}`, (name: string) => `${name} 的副本`],
});

const COMMIT_ID_LENGTH = 10;

/** Returns the badge of a stack that has no objects, and therefore no health. */
export function stateBadge(
  { objects }: Application,
  stack: Stack | undefined,
): Verdict | undefined {
  if (!stack || objects.length > 0) return undefined;
  if (stack.metadata.deletionTimestamp) return { text: m.removing, tone: "muted" };

  const outcome = stack.status?.deployment?.outcome;
  if (!outcome) return { text: m.notDeployed, tone: "muted" };
  // It has objects, but the report is incomplete or older than they are.
  if (outcome === "Succeeded") return undefined;
  return { text: outcomeText[outcome], tone: OUTCOME_TONES[outcome] };
}

/** Returns the names of the services for whose image there is a newer one. */
export function outdatedServices({ status }: Stack): string[] {
  const checks = Object.values(status?.newImages?.images ?? {});
  return checks.flatMap(({ update, services }) => (update ? services : []));
}

export function StackBadges({ stack }: { stack: Stack }) {
  const { git, copy } = stack.status ?? {};
  const outdated = outdatedServices(stack);

  return (
    <div className="toolbar stack-badges">
      {copy && <Badge>{m.copy(copy.name)}</Badge>}
      {outdated.length > 0 && <Badge tone="info">{m.newImages(outdated.join(", "))}</Badge>}
      {git?.pollError && <Badge tone="warn">{gitText.unreadable}</Badge>}
      {git && !git.pollError && git.state !== "Current" && (
        <Badge tone={GIT_TONES[git.state]}>{gitText[git.state]}</Badge>
      )}
    </div>
  );
}

export function CommitName({ commit: { id, subject } }: { commit: Commit }) {
  return (
    <span>
      <code title={id}>{id.slice(0, COMMIT_ID_LENGTH)}</code> {subject}
    </span>
  );
}
