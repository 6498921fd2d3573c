// The branch that a stack follows, with its deploy key and its webhook.
import { Unlink, Webhook } from "lucide-react";
import { useState } from "react";
import { member } from "@/api/cluster";
import { useOperation } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { type Stack, stackName } from "@/objects/stacks";
import { Button, Card, Copyable, ErrorNotice, Facts, Status } from "@/ui";
import { CommitName, GIT_TONES, gitText } from "./badges";
import { DeployKey, type GitProps, PollButton } from "./GitNews";
import { useMayChange } from "./links";
import { RequestButton } from "./RequestButton";
import { type WebhookAddress, enableWebhook } from "./service";

export const sourceText = defineMessages({
  repository: ["Git repository", "Git 仓库"],
  url: ["Address", "地址"],
  branch: ["Branch", "分支"],
  defaultBranch: ["The default branch", "默认分支"],
  path: ["Directory", "目录"],
});

const m = defineMessages({
  commit: ["Newest commit", "最新提交"],
  state: ["Status", "状态"],
  author: ["Deploys as", "部署身份"],
  unfollow: ["Stop following", "停止跟随"],
  unfollowHint: [
    "The stack keeps running, and a push no longer deploys it.",
    "应用栈会继续运行，推送将不再触发部署。",
  ],
  webhook: ["Webhook", "Webhook"],
  webhookHint: [
    "The cluster polls the branch. With a webhook in GitHub, GitLab or Gitea, it notices a push at once.",
    "集群会轮询该分支。在 GitHub、GitLab 或 Gitea 中配置 Webhook 后，推送会被立即发现。",
  ],
  show: ["Show the webhook's address and secret", "显示 Webhook 的地址和密钥"],
  secret: ["Secret", "密钥"],
  reach: [
    "The Git server must be able to reach this address. If it cannot, publish the dashboard under a host name, and use that name.",
    "Git 服务器必须能够访问此地址。如果不能，请将控制台发布到一个主机名下，并使用该名称。",
  ],
});

function WebhookCard({ stack }: { stack: Stack }) {
  const [address, setAddress] = useState<WebhookAddress>();
  const loading = useOperation();
  const load = async () =>
    setAddress(await enableWebhook(stack.metadata.namespace ?? "", stackName(stack)));

  // The hub's address is not that of a member.
  const url = address && (address.url ?? (member ? "" : location.origin) + address.path);

  return (
    <Card title={m.webhook}>
      <div className="stack stack-notice">
        <p>{m.webhookHint}</p>
        {address && url ? (
          <>
            <Facts
              items={[
                [sourceText.url, <Copyable label={sourceText.url} text={url} />],
                [m.secret, <Copyable label={m.secret} text={address.secret} />],
              ]}
            />
            {!address.url && <p className="muted">{m.reach}</p>}
          </>
        ) : (
          <Button icon={Webhook} busy={loading.busy} onClick={() => loading.run(load)}>
            {m.show}
          </Button>
        )}
        <ErrorNotice error={loading.error} />
      </div>
    </Card>
  );
}

export function GitSettings({ stack, git }: GitProps) {
  const { source, commit, state, author, pollError } = git;
  const mayChange = useMayChange(stack);
  const status = (
    <Status tone={pollError ? "warn" : GIT_TONES[state]}>
      {pollError ? gitText.unreadable : gitText[state]}
    </Status>
  );

  return (
    <div className="grid">
      <Card title={sourceText.repository}>
        <div className="stack">
          <Facts
            items={[
              [sourceText.url, <code>{source.url}</code>],
              [sourceText.branch, source.branch ?? sourceText.defaultBranch],
              [sourceText.path, source.path],
              [m.commit, commit && <CommitName commit={commit} />],
              [m.state, status],
              [m.author, author.user],
            ]}
          />
          <DeployKey git={git} />
          {mayChange && (
            <div className="toolbar">
              <PollButton stack={stack} />
              <RequestButton
                danger
                stack={stack}
                label={m.unfollow}
                icon={Unlink}
                spec={{ git: { unfollow: true } }}
              >
                <p>{m.unfollowHint}</p>
              </RequestButton>
            </div>
          )}
        </div>
      </Card>
      {mayChange && <WebhookCard stack={stack} />}
    </div>
  );
}
