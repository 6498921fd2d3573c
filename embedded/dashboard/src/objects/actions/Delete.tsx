// The dialog that deletes an object, and says what goes with it.
import { useState } from "react";
import { request } from "@/api/client";
import { useList } from "@/api/hooks";
import { NAMESPACES, NODES, PODS, PVCS, PVS, isOneOf, objectUrl } from "@/api/resources";
import type { Node } from "@/api/types";
import { discardDraft } from "@/drafts";
import { defineMessages } from "@/i18n";
import { listPath, navigate } from "@/router";
import { Checkbox, Notice, TextField } from "@/ui";
import { boundClaim, claimsDeletedWith } from "../claims/deletion";
import { DeletionWarning, useClaimsAtRisk } from "../claims/DeletionWarning";
import { STACKS } from "../stacks";
import { type ActionProps, Confirm } from "./Confirm";

const MASTER_LABEL = "node-role.kubernetes.io/control-plane";
const m = defineMessages({
  delete: ["Delete", "删除"],
  deleted: ["deletion requested", "已请求删除"],
  hint: [
    "The object and those that it owns are deleted. This cannot be undone.",
    "将删除此对象及其拥有的对象。此操作无法撤销。",
  ],
  claimHint: [
    "The PVC is deleted as soon as no pod uses it.",
    "没有 Pod 使用此存储声明后，它将被删除。",
  ],
  stackHint: [
    "All services of the stack are stopped and removed, with their routes, as by clusterd ctl stack rm. Its volumes and their data stay.",
    "与 clusterd ctl stack rm 相同，应用栈的所有服务及其路由都将被停止并移除。其存储卷和数据会保留。",
  ],
  volumeHint: [
    (claim: string) =>
      `This volume holds the data of the PVC ${claim}. The volume stays Terminating, and is deleted when that PVC is deleted. This cannot be undone.`,
    (claim: string) =>
      `此存储卷保存着存储声明 ${claim} 的数据。存储卷将保持 Terminating 状态，并在该存储声明被删除时删除。此操作无法撤销。`,
  ],
  nodeHint: [
    "Delete a Node only if its host is gone for good. Its pods are then deleted, and its local volumes can no longer be used. A host that still runs registers again, without the labels and taints that you have added.",
    "请仅在主机永久下线后删除节点。其 Pod 随后将被删除，其本地存储卷将无法再使用。仍在运行的主机会重新注册，但你添加的标签和污点将丢失。",
  ],
  master: [
    (name: string) =>
      `This host is a master. It counts towards the quorum until you run "clusterd member remove ${name}".`,
    (name: string) =>
      `此主机是主节点。在运行“clusterd member remove ${name}”之前，它仍计入法定人数。`,
  ],
  onlyMaster: [
    "This host is the only master that has a Node. Deleting the Node does not remove or stop the master.",
    "此主机是唯一拥有节点对象的主节点。删除节点对象不会移除或停止该主节点。",
  ],
  contents: [
    "Everything in it is deleted too. Type its name to confirm:",
    "其中的所有内容也会被删除。请输入名称以确认：",
  ],
  typeName: ["Type its name to confirm:", "请输入名称以确认："],
  force: ["Do not wait for the containers to stop", "不等待容器停止"],
});

const isMaster = ({ metadata }: Node) => metadata.labels?.[MASTER_LABEL] !== undefined;

function MasterNotice({ node }: { node: Node }) {
  const isOnly = useList(NODES).data?.filter(isMaster).length === 1;
  return <Notice tone="warn">{isOnly ? m.onlyMaster : m.master(node.metadata.name)}</Notice>;
}

function hintOf({ resource, object }: ActionProps): string {
  if (isOneOf(resource, PVCS)) return m.claimHint;
  if (isOneOf(resource, NODES)) return m.nodeHint;
  if (isOneOf(resource, STACKS)) return m.stackHint;

  const claim = isOneOf(resource, PVS) && boundClaim(object);
  return claim ? m.volumeHint(`${claim.namespace}/${claim.name}`) : m.hint;
}

export function DeleteDialog(props: ActionProps) {
  const { resource, object } = props;
  const [force, setForce] = useState(false);
  const [typed, setTyped] = useState("");
  const atRisk = useClaimsAtRisk(claimsDeletedWith(resource, object));

  const hasContents =
    isOneOf(resource, NAMESPACES) || resource.plural === "customresourcedefinitions";
  const isMasterNode = isOneOf(resource, NODES) && isMaster(object);
  const asksName = hasContents || isMasterNode;

  const run = async () => {
    const body = {
      propagationPolicy: "Background",
      preconditions: { uid: object.metadata.uid },
      gracePeriodSeconds: force ? 0 : undefined,
    };
    await request(objectUrl(resource, object), { method: "DELETE", body });
    discardDraft(location.pathname);
    navigate(listPath(resource));
  };

  return (
    <Confirm
      {...props}
      danger
      label={m.delete}
      done={m.deleted}
      disabled={atRisk.loading || (asksName && typed !== object.metadata.name)}
      run={run}
    >
      <p>{hintOf(props)}</p>
      {isMasterNode && <MasterNotice node={object} />}
      <DeletionWarning {...atRisk} />
      {isOneOf(resource, PODS) && <Checkbox label={m.force} checked={force} onChange={setForce} />}
      {asksName && (
        <TextField
          label={hasContents ? m.contents : m.typeName}
          autoComplete="off"
          value={typed}
          onChange={setTyped}
        />
      )}
    </Confirm>
  );
}
