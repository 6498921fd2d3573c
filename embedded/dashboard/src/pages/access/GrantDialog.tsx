// The form that grants access to a namespace, and the dialog that hands out the kubeconfig.
import { Download } from "lucide-react";
import { useState } from "react";
import { download } from "@/api/client";
import { useAsync, useList } from "@/api/hooks";
import { NAMESPACES } from "@/api/resources";
import type { Namespace } from "@/api/types";
import { formatAge, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import { useNamespace } from "@/router";
import { Button, Command, Dialog, FormDialog, Notice, SelectField, TextField } from "@/ui";
import { commandLine } from "../shared/shell";
import { defaultServer } from "./address";
import { type Grantee, type Issued, grant, listGrants } from "./grants";

export const grantText = defineMessages({
  title: ["Grant access", "授予访问权限"],
  grant: ["Grant", "授权"],
  nameHint: [
    "A person or a CI job, such as robin.lee. Use lowercase letters.",
    "人员或 CI 任务的名称，例如 robin.lee。请使用小写字母。",
  ],
  role: ["Role", "角色"],
  view: ["view: read everything except Secrets", "view：读取除 Secret 外的所有内容"],
  edit: ["edit: deploy, read Secrets and push images", "edit：部署、读取 Secret 和推送镜像"],
  admin: ["admin: also manage the namespace's roles", "admin：还可以管理命名空间的角色"],
  duration: ["Valid for", "有效期"],
  server: ["Address of the API", "API 地址"],
  serverHint: [
    "The grantee must be able to reach this address and port. Granting opens no firewall.",
    "被授权者必须能够访问此地址和端口。授权不会开放任何防火墙。",
  ],
  replaces: [
    (name: string, namespace: string, role: string) =>
      `This replaces the grant of ${name} in the namespace ${namespace}, which has the role ${role}. Its kubeconfig will stop working.`,
    (name: string, namespace: string, role: string) =>
      `这将替换 ${name} 在命名空间 ${namespace} 中角色为 ${role} 的授权。其 kubeconfig 将失效。`,
  ],
  replace: ["Replace", "替换"],
  needsConfinement: [
    (name: string) => `This grant can only read until you confine the namespace ${name}:`,
    (name: string) => `在隔离命名空间 ${name} 之前，此授权只能读取。请运行：`,
  ],
  issued: [
    (name: string) => `The kubeconfig of ${name}`,
    (name: string) => `${name} 的 kubeconfig`,
  ],
  issuedHint: [
    (time: string) =>
      `It works until ${time}. Download it now, because it is not stored anywhere. Its token also signs in to this dashboard.`,
    (time: string) =>
      `有效期至 ${time}。它不会被保存，请立即下载。其中的令牌也可用于登录此控制台。`,
  ],
  download: ["Download", "下载"],
  notSaved: [
    "You have not downloaded the kubeconfig, and it cannot be shown again. Discard it?",
    "你尚未下载 kubeconfig，且它无法再次显示。确定放弃吗？",
  ],
});

const ROLE_NAMES = ["view", "edit", "admin"] as const;
const HOURS = [8, 7 * 24, 30 * 24, 90 * 24, 365 * 24];

export interface Handout extends Issued {
  grantee: Grantee;
}

function ConfinementWarning({ namespace: { metadata } }: { namespace: Namespace }) {
  const { name, labels = {} } = metadata;
  if (labels["clusterd.io/confined"] === "true") return null;

  return (
    <>
      <Notice tone="warn">{grantText.needsConfinement(name)}</Notice>
      <Command text={commandLine("clusterd", "ctl", "access", "confine", name)} />
    </>
  );
}

interface Props {
  onIssued: (handout: Handout) => void;
  onClose: () => void;
}

export function GrantDialog({ onIssued, onClose }: Props) {
  const [grantee, setGrantee] = useState({ namespace: useNamespace() || "default", name: "" });
  const [role, setRole] = useState<(typeof ROLE_NAMES)[number]>("view");
  const [hours, setHours] = useState(String(30 * 24));
  const [typedServer, setServer] = useState<string>();
  const suggested = useAsync(defaultServer, []).data;
  const namespaces = useList(NAMESPACES).data ?? [];
  // This list is not refreshed by itself, so the notice cannot change just before the user confirms.
  const existing = useAsync((signal) => listGrants(grantee.namespace, signal), [grantee.namespace]);

  const earlier = existing.data?.find(({ name }) => name === grantee.name);
  const server = typedServer ?? suggested ?? "";
  const granted = namespaces.find(({ metadata }) => metadata.name === grantee.namespace);
  const names = new Set([...namespaces.map(({ metadata }) => metadata.name), grantee.namespace]);

  const run = async () => {
    const request = {
      ...grantee,
      role,
      expirationSeconds: Number(hours) * 3600,
      servers: [new URL(server).origin],
      replaces: earlier?.uid ?? "",
    };
    try {
      onIssued({ grantee, ...(await grant(request)) });
    } catch (error) {
      existing.reload();
      throw error;
    }
  };

  return (
    <FormDialog
      title={grantText.title}
      label={earlier ? grantText.replace : grantText.grant}
      disabled={existing.loading}
      run={run}
      onClose={onClose}
    >
      <TextField
        label={common.name}
        hint={grantText.nameHint}
        required
        maxLength={180}
        pattern="[a-z0-9]+((\.|-+)[a-z0-9]+)*"
        value={grantee.name}
        onChange={(name) => setGrantee({ ...grantee, name })}
      />
      <SelectField
        label={common.namespace}
        value={grantee.namespace}
        options={[...names].map((value) => ({ value, label: value }))}
        onChange={(namespace) => setGrantee({ ...grantee, namespace })}
      />
      {earlier && (
        <Notice tone="warn">
          {grantText.replaces(earlier.name, earlier.namespace, earlier.role ?? "–")}
        </Notice>
      )}
      <SelectField
        label={grantText.role}
        value={role}
        options={ROLE_NAMES.map((value) => ({ value, label: grantText[value] }))}
        onChange={setRole}
      />
      {role !== "view" && granted && <ConfinementWarning namespace={granted} />}
      <SelectField
        label={grantText.duration}
        value={hours}
        options={HOURS.map((n) => ({ value: String(n), label: formatAge(0, n * 3600_000) }))}
        onChange={setHours}
      />
      <TextField
        label={grantText.server}
        hint={grantText.serverHint}
        required
        type="url"
        pattern="https://.+"
        value={server}
        onChange={setServer}
      />
    </FormDialog>
  );
}

export function HandoutDialog({
  grantee,
  kubeconfig,
  expires,
  onClose,
}: Handout & { onClose: () => void }) {
  const file = `${grantee.namespace}.${grantee.name}.yaml`;
  const [isSaved, setSaved] = useState(false);
  const save = () => {
    download(file, new Blob([kubeconfig], { type: "application/yaml" }));
    setSaved(true);
  };

  return (
    <Dialog
      title={grantText.issued(grantee.name)}
      question={isSaved ? undefined : grantText.notSaved}
      onClose={onClose}
      footer={
        <Button variant="primary" icon={Download} onClick={save}>
          {grantText.download}
        </Button>
      }
    >
      <p>{grantText.issuedHint(formatTime(expires))}</p>
      <Command text={commandLine("kubectl", "--kubeconfig", file, "get", "pods")} />
    </Dialog>
  );
}
