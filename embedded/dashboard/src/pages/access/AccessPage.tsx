// The grants of `ctl access`: who has a kubeconfig for which namespace, and until when.
import { KeyRound, Plus } from "lucide-react";
import { useState } from "react";
import { member } from "@/api/cluster";
import { useAsync, useCan, useNow } from "@/api/hooks";
import { SERVICE_ACCOUNTS } from "@/api/resources";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import { useNamespace } from "@/router";
import { Async, Button, Card, Empty, FormDialog, Notice, Page, Status, Table } from "@/ui";
import { GrantDialog, type Handout, HandoutDialog, grantText } from "./GrantDialog";
import { type Grant, listGrants, revoke } from "./grants";

/** The namespace of the grantees' ServiceAccounts. */
const GRANTEES_NAMESPACE = "clusterd-access";
const REFRESH_MS = 5000;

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
  revokeTitle: [
    (name: string, namespace: string) => `Revoke the access of ${name} to ${namespace}`,
    (name: string, namespace: string) => `撤销 ${name} 对 ${namespace} 的访问权限`,
  ],
  revokeHint: [
    (name: string, namespace: string, role: string) =>
      `${name} loses the role ${role} in the namespace ${namespace}. The kubeconfig stops working at once. Grants in other namespaces stay.`,
    (name: string, namespace: string, role: string) =>
      `${name} 将失去命名空间 ${namespace} 中的 ${role} 角色。该 kubeconfig 将立即失效。其他命名空间中的授权不受影响。`,
  ],
  notIssued: ["Not issued", "未签发"],
  inMember: [
    "A grant cannot be made through the hub. Use the member's own dashboard.",
    "无法通过中心集群授权，请使用成员集群自己的控制台。",
  ],
});

function Expiry({ time }: { time: string }) {
  const now = useNow();
  if (!time) return <Status tone="muted">{m.notIssued}</Status>;
  return Date.parse(time) < now ? <Status tone="muted">{m.expired}</Status> : formatTime(time);
}

function NameCell({ name, role, expires }: Grant) {
  return (
    <>
      {name}
      <div className="only-on-phone muted">
        {role ?? "–"} · <Expiry time={expires} />
      </div>
    </>
  );
}

export function AccessPage() {
  const selected = useNamespace();
  const grants = useAsync((signal) => listGrants(selected, signal), [selected], REFRESH_MS);
  const mayGrant = useCan("create", SERVICE_ACCOUNTS, { namespace: GRANTEES_NAMESPACE }) && !member;
  const [isGranting, setGranting] = useState(false);
  const [handout, setHandout] = useState<Handout>();
  const [revoking, setRevoking] = useState<Grant>();

  const handOut = (issued: Handout) => {
    setHandout(issued);
    grants.reload();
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
        <Async state={grants}>
          {(rows) => (
            <Table
              label={m.title}
              rows={rows}
              rowKey={({ uid }) => uid}
              empty={
                <Empty title={m.none} icon={KeyRound}>
                  {m.noneHint}
                </Empty>
              }
              columns={[
                { title: common.name, cell: (row) => <NameCell {...row} />, wrap: true },
                { title: common.namespace, cell: ({ namespace }) => namespace },
                {
                  title: grantText.role,
                  cell: ({ role }) => role ?? "–",
                  className: "not-on-phone",
                },
                {
                  title: m.expires,
                  cell: ({ expires }) => <Expiry time={expires} />,
                  className: "not-on-phone",
                },
                {
                  title: "",
                  align: "right",
                  className: "table-action",
                  cell: (row) =>
                    mayGrant && (
                      <Button
                        variant="ghost"
                        aria-label={m.revokeTitle(row.name, row.namespace)}
                        onClick={() => setRevoking(row)}
                      >
                        {m.revoke}
                      </Button>
                    ),
                },
              ]}
            />
          )}
        </Async>
      </Card>
      {isGranting && <GrantDialog onIssued={handOut} onClose={() => setGranting(false)} />}
      {handout && <HandoutDialog {...handout} onClose={() => setHandout(undefined)} />}
      {revoking && (
        <FormDialog
          danger
          title={m.revokeTitle(revoking.name, revoking.namespace)}
          label={m.revoke}
          run={() => revoke(revoking).finally(grants.reload)}
          onClose={() => setRevoking(undefined)}
        >
          <p>{m.revokeHint(revoking.name, revoking.namespace, revoking.role ?? "–")}</p>
        </FormDialog>
      )}
    </Page>
  );
}
