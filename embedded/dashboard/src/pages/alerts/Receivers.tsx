// Lists, tests and removes the receivers of alerts. Only the names of their Secrets are read,
// and the leader tells which of them work.
import { Plus, Send, Trash2 } from "lucide-react";
import { useState } from "react";
import { requestJson } from "@/api/client";
import { useAsync, useCan, useOperation, useTable } from "@/api/hooks";
import { deleteObject } from "@/api/objects";
import { SECRETS, SYSTEM_NAMESPACE } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import {
  Async,
  Button,
  Card,
  Empty,
  ErrorNotice,
  FormDialog,
  Notice,
  Status,
  Table,
  Toolbar,
} from "@/ui";
import { API, getPrometheus } from "../shared/prometheus";
import { RECEIVER_LABEL, RECEIVER_PREFIX, ReceiverDialog, receiverText } from "./ReceiverDialog";

const m = defineMessages({
  title: ["Receivers", "接收器"],
  none: ["No receivers", "没有接收器"],
  noneHint: [
    "Add one to get the alerts of the whole cluster in a chat or by mail. Receivers in the masters' flags are not listed here.",
    "添加接收器后，即可通过聊天工具或邮件接收整个集群的告警。在主节点参数中配置的接收器不会在此列出。",
  ],
  test: ["Send a test", "发送测试消息"],
  delivered: [(name: string) => `${name} got the message`, (name: string) => `${name} 已收到消息`],
  failed: [
    (name: string) => `${name} did not get the message`,
    (name: string) => `${name} 未收到消息`,
  ],
  remove: ["Remove", "移除"],
  removeHint: ["It gets no further alerts.", "它将不再收到告警。"],
  state: ["State", "状态"],
  working: ["Working", "正常"],
  failing: ["Failing", "发送失败"],
  invalid: ["Invalid", "配置无效"],
  untried: ["Not tried yet", "尚未发送"],
  unknown: ["Unknown", "未知"],
});

const REFRESH_MS = 5000;
const TONES = { working: "ok", failing: "error", invalid: "error", untried: "muted" } as const;

interface ReceiverStatus {
  receiver: string;
  state: keyof typeof TONES;
  reason: string;
}

interface TestResult {
  receiver: string;
  delivered: boolean;
  answer: string;
}

const nameOf = ({ metadata }: KubeObject) => metadata.name.replace(RECEIVER_PREFIX, "");

function ReceiverState({ status }: { status: ReceiverStatus | undefined }) {
  if (!status) return <Status tone="muted">{m.unknown}</Status>;
  return (
    <div className="alert-text">
      <Status tone={TONES[status.state]}>{m[status.state]}</Status>
      {status.reason && <p className="alert-error">{status.reason}</p>}
    </div>
  );
}

export function Receivers() {
  const scope = { namespace: SYSTEM_NAMESPACE };
  const state = useTable(SECRETS, { ...scope, labelSelector: RECEIVER_LABEL });
  const statuses = useAsync(
    (signal) => getPrometheus<ReceiverStatus[]>("alerts/receivers", {}, signal),
    [state.data],
    REFRESH_MS,
  );
  const mayChange = useCan("create", SECRETS, scope);
  const [isAdding, setAdding] = useState(false);
  const [removing, setRemoving] = useState<KubeObject>();
  const [results, setResults] = useState<TestResult[]>([]);
  const test = useOperation();

  const sendTest = async () => {
    setResults([]);
    const options = { method: "POST", body: new URLSearchParams() };
    setResults((await requestJson<{ data: TestResult[] }>(`${API}/alerts/test`, options)).data);
    statuses.reload();
  };
  const stateCell = (row: KubeObject) => {
    const known = statuses.error ? undefined : statuses.data?.data;
    return <ReceiverState status={known?.find(({ receiver }) => receiver === nameOf(row))} />;
  };
  const removeButton = (row: KubeObject) =>
    mayChange && (
      <Button variant="ghost" icon={Trash2} title={m.remove} onClick={() => setRemoving(row)} />
    );

  return (
    <>
      {mayChange && (
        <Toolbar>
          <Button variant="primary" icon={Plus} onClick={() => setAdding(true)}>
            {receiverText.title}
          </Button>
          <Button
            icon={Send}
            busy={test.busy}
            disabled={!state.data?.length}
            onClick={() => test.run(sendTest)}
          >
            {m.test}
          </Button>
        </Toolbar>
      )}
      <ErrorNotice error={test.error ?? (state.data?.length ? statuses.error : undefined)} />
      {results.map(({ receiver, delivered, answer }, index) => (
        <Notice
          key={index}
          tone={delivered ? "ok" : "error"}
          title={(delivered ? m.delivered : m.failed)(receiver)}
        >
          {answer}
        </Notice>
      ))}
      <Card flush className="alerts">
        <Async state={state}>
          {(rows) => (
            <Table
              label={m.title}
              rows={rows}
              rowKey={({ metadata }) => metadata.uid}
              empty={<Empty title={m.none}>{m.noneHint}</Empty>}
              columns={[
                { title: common.name, cell: nameOf },
                { title: common.type, cell: ({ metadata }) => metadata.labels?.[RECEIVER_LABEL] },
                { title: m.state, wrap: true, cell: stateCell },
                { title: "", align: "right", cell: removeButton },
              ]}
            />
          )}
        </Async>
      </Card>
      {isAdding && <ReceiverDialog onClose={() => setAdding(false)} />}
      {removing && (
        <FormDialog
          danger
          title={`${m.remove} ${nameOf(removing)}`}
          label={m.remove}
          run={() => deleteObject(SECRETS, removing)}
          onClose={() => setRemoving(undefined)}
        >
          <p>{m.removeHint}</p>
        </FormDialog>
      )}
    </>
  );
}
