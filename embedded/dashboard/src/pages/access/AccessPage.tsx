// The grants of `ctl access`: who has a kubeconfig for which namespace, and until when.
import { KeyRound, Plus } from "lucide-react";
import { useState } from "react";
import { member } from "@/api/cluster";
import { useCan, useList, useNow } from "@/api/hooks";
import { ROLE_BINDINGS, SERVICE_ACCOUNTS } from "@/api/resources";
import { fieldAt } from "@/api/types";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import { useNamespace } from "@/router";
import { Async, Button, Card, Empty, FormDialog, Notice, Page, Status, Table } from "@/ui";
import { GrantDialog, type Handout, HandoutDialog, grantText } from "./GrantDialog";
import {
  EXPIRES,
  GRANTEES_NAMESPACE,
  GRANT_LABEL,
  type Grantee,
  accountName,
  bindingName,
  granteeOf,
  revoke,
} from "./grants";

const m = defineMessages({
  title: ["Access", "访问授权"],
  none: ["No grants", "没有授权"],
  noneHint: [
    "A grant gives a person or a CI job an expiring kubeconfig for one namespace.",
    "授权会为人员或 CI 任务提供一个仅限单个命名空间、会过期的 kubeconfig。",
  ],
  expires: ["Expires", "过期时间"],
  expired: ["Expired", "已过期"],
  revoke: ["Revoke", "撤销"],
  revokeHint: ["The kubeconfig stops working at once.", "该 kubeconfig 将立即失效。"],
  inMember: [
    "A grant cannot be made through the hub. Use the member's own dashboard.",
    "无法通过中心集群授权，请使用成员集群自己的控制台。",
  ],
});

function Expiry({ time }: { time: string | undefined }) {
  return Date.parse(time ?? "") < useNow() ? (
    <Status tone="muted">{m.expired}</Status>
  ) : (
    formatTime(time)
  );
}

export function AccessPage() {
  const selected = useNamespace();
  const home = { namespace: GRANTEES_NAMESPACE };
  const accounts = useList(SERVICE_ACCOUNTS, { ...home, labelSelector: GRANT_LABEL });
  const bindings = useList(ROLE_BINDINGS, { namespace: selected, labelSelector: GRANT_LABEL }).data;
  const mayGrant = useCan("create", SERVICE_ACCOUNTS, home) && !member;
  const [isGranting, setGranting] = useState(false);
  const [handout, setHandout] = useState<Handout>();
  const [revoking, setRevoking] = useState<Grantee>();

  const all = (accounts.data ?? []).map((account) => ({
    ...granteeOf(account),
    expires: account.metadata.annotations?.[EXPIRES],
  }));
  const roleOf = (grantee: Grantee) => {
    const binding = bindings?.find(
      ({ metadata }) =>
        metadata.namespace === grantee.namespace && metadata.name === bindingName(grantee),
    );
    return (fieldAt(binding, "roleRef", "name") as string | undefined) ?? "–";
  };
  const actions = mayGrant && (
    <Button variant="primary" icon={Plus} onClick={() => setGranting(true)}>
      {grantText.title}
    </Button>
  );

  return (
    <Page title={m.title} actions={actions}>
      {member && <Notice tone="muted">{m.inMember}</Notice>}
      <Card flush>
        <Async state={accounts}>
          {() => (
            <Table
              label={m.title}
              rows={all.filter(({ namespace }) => !selected || namespace === selected)}
              rowKey={accountName}
              empty={
                <Empty title={m.none} icon={KeyRound}>
                  {m.noneHint}
                </Empty>
              }
              columns={[
                { title: common.name, cell: ({ name }) => name },
                { title: common.namespace, cell: ({ namespace }) => namespace },
                { title: grantText.role, cell: roleOf },
                { title: m.expires, cell: ({ expires }) => <Expiry time={expires} /> },
                {
                  title: "",
                  align: "right",
                  className: "table-action",
                  cell: (row) =>
                    mayGrant && (
                      <Button variant="ghost" onClick={() => setRevoking(row)}>
                        {m.revoke}
                      </Button>
                    ),
                },
              ]}
            />
          )}
        </Async>
      </Card>
      {isGranting && (
        <GrantDialog existing={all} onIssued={setHandout} onClose={() => setGranting(false)} />
      )}
      {handout && <HandoutDialog {...handout} onClose={() => setHandout(undefined)} />}
      {revoking && (
        <FormDialog
          danger
          title={`${m.revoke} ${revoking.name}`}
          label={m.revoke}
          run={() => revoke(revoking)}
          onClose={() => setRevoking(undefined)}
        >
          <p>{m.revokeHint}</p>
        </FormDialog>
      )}
    </Page>
  );
}
