// Says how far the newest commit of a stack's branch has come, and offers what it waits for.
import { RefreshCw, RotateCw, ShieldCheck } from "lucide-react";
import { useOperation } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { type GitStatus, type Stack, annotate } from "@/objects/stacks";
import { Button, Copyable, ErrorNotice, Notice, Prose, toast } from "@/ui";
import { CommitName, GIT_TONES, gitText } from "./badges";
import { EditLink, useMayChange } from "./links";
import { RequestButton } from "./RequestButton";

const m = defineMessages({
  poll: ["Check the branch now", "立即检查分支"],
  polling: ["The cluster asks the repository.", "集群正在查询仓库。"],
  key: ["Deploy key", "部署密钥"],
  keyHint: [
    "Add this public key to the repository as a deploy key. It needs only read access.",
    "请将此公钥添加为仓库的部署密钥。它只需要读取权限。",
  ],
  missing: [
    (names: string) => `These variables have no value: ${names}.`,
    (names: string) => `以下变量没有值：${names}。`,
  ],
  adds: ["It adds this access to the host:", "它新增了以下对主机的访问权限："],
  approve: ["Approve", "批准"],
  approveHint: [
    "The cluster then deploys the commit with your rights. Later commits keep this access without asking.",
    "随后集群会以你的权限部署该提交。之后的提交无需再次批准即可保留这些访问权限。",
  ],
  retry: ["Try again", "重试"],
  retryHint: [
    "The cluster deploys the newest commit of the branch again, with your rights.",
    "集群会以你的权限再次部署该分支的最新提交。",
  ],
});

export interface GitProps {
  stack: Stack;
  git: GitStatus;
}

export function PollButton({ stack }: { stack: Stack }) {
  const sending = useOperation();
  if (!useMayChange(stack)) return null;

  async function poll() {
    await annotate(stack, "stack.clusterd.io/poll", crypto.randomUUID());
    toast(m.polling);
  }

  return (
    <>
      <Button icon={RefreshCw} busy={sending.busy} onClick={() => sending.run(poll)}>
        {m.poll}
      </Button>
      <ErrorNotice error={sending.error} />
    </>
  );
}

export function DeployKey({ git }: { git: GitStatus }) {
  const key = git.credentials?.publicKey;
  if (!key) return null;

  return (
    <>
      <p>{m.keyHint}</p>
      <Copyable label={m.key} text={key} />
    </>
  );
}

function Approval({ stack, git: { waiting } }: GitProps) {
  const mayChange = useMayChange(stack);
  if (!waiting) return null;

  const access = (
    <div>
      {m.adds}
      <ul lang="en">
        {waiting.access.map((line) => (
          <li key={line}>{line}</li>
        ))}
      </ul>
    </div>
  );

  return (
    <>
      {access}
      {mayChange && (
        <RequestButton
          danger
          stack={stack}
          label={m.approve}
          icon={ShieldCheck}
          spec={{ git: { approve: waiting } }}
        >
          <CommitName commit={{ id: waiting.commit }} />
          {access}
          <p className="muted">{m.approveHint}</p>
        </RequestButton>
      )}
    </>
  );
}

function CommitNotice({ stack, git }: GitProps) {
  const { state, commit, message, missingVariables = [] } = git;
  const mayChange = useMayChange(stack);

  return (
    <Notice tone={GIT_TONES[state]} title={gitText[state]}>
      <div className="stack stack-notice">
        {commit && <CommitName commit={commit} />}
        {message && (
          <p lang="en">
            <Prose text={message} />
          </p>
        )}
        {missingVariables.length > 0 && <p>{m.missing(missingVariables.join(", "))}</p>}
        {state === "NeedsVariables" && <EditLink stack={stack} part="variables" />}
        <Approval stack={stack} git={git} />
        {state === "Failed" && mayChange && (
          <RequestButton stack={stack} label={m.retry} icon={RotateCw} spec={{ git: {} }}>
            <p>{m.retryHint}</p>
          </RequestButton>
        )}
      </div>
    </Notice>
  );
}

export function GitNews({ stack, git }: GitProps) {
  const { state, pollError } = git;
  const isQuiet = state === "Current" || (state === "Loading" && Boolean(pollError));

  return (
    <>
      {pollError && (
        <Notice tone="warn" title={gitText.unreadable}>
          <div className="stack stack-notice">
            <p lang="en">
              <Prose text={pollError} />
            </p>
            <DeployKey git={git} />
            <PollButton stack={stack} />
          </div>
        </Notice>
      )}
      {!isQuiet && <CommitNotice stack={stack} git={git} />}
    </>
  );
}
