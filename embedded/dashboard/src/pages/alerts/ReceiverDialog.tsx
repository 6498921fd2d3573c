// Adds a receiver, as `ctl alerts receiver set` does. A receiver is a Secret.
import { useState } from "react";
import { createObject } from "@/api/objects";
import { SECRETS, SYSTEM_NAMESPACE } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import { FormDialog, SelectField, TextField, toast } from "@/ui";

export const receiverText = defineMessages({
  title: ["Add a receiver", "添加接收器"],
  add: ["Add", "添加"],
  added: [
    "The receiver is added. Send a test to try it.",
    "接收器已添加。请发送测试消息进行验证。",
  ],
  nameHint: ["Lowercase letters, digits and hyphens.", "由小写字母、数字和连字符组成。"],
  webhook: ["Webhook URL", "Webhook URL"],
  topic: ["URL of the topic", "主题的 URL"],
  accessToken: ["Access token (optional)", "访问令牌（可选）"],
  botToken: ["Token of the bot", "机器人的令牌"],
  chat: ["Chat ID", "聊天 ID"],
  server: ["Mail server", "邮件服务器"],
  from: ["Sender", "发件人"],
  to: ["Recipients", "收件人"],
  username: ["User name (optional)", "用户名（可选）"],
  password: ["Password", "密码"],
  ping: ["URL to call every minute", "每分钟调用的 URL"],
  badUrl: [
    "The URL is not valid. Check its host, and that its port is between 1 and 65535.",
    "URL 无效。请检查主机名，并确认端口在 1 到 65535 之间。",
  ],
  needsTls: [
    "A password is sent only over TLS. Use smtp:// or smtps://.",
    "密码只能通过 TLS 发送，请使用 smtp:// 或 smtps://。",
  ],
});

export const RECEIVER_LABEL = "clusterd.io/alert-receiver";
export const RECEIVER_PREFIX = "alert-receiver-";

interface Setting {
  key: string;
  label: keyof typeof receiverText;
  placeholder?: string;
  pattern?: string;
  type?: string;
  multiple?: boolean;
  required?: boolean;
}

const url = (label: Setting["label"], placeholder: string, pattern = "https?://\\S+"): Setting => ({
  key: "url",
  label,
  placeholder,
  pattern,
});

/** The keys of each kind's Secret, as src/model/alerting.rs reads them. */
const SETTINGS = {
  slack: [url("webhook", "https://hooks.slack.com/services/…")],
  discord: [url("webhook", "https://discord.com/api/webhooks/…")],
  telegram: [
    { key: "token", label: "botToken", type: "password" },
    { key: "chat", label: "chat", placeholder: "-1001234567890" },
  ],
  ntfy: [
    url("topic", "https://ntfy.sh/my-topic", "https?://[^\\/]+/\\S+"),
    { key: "token", label: "accessToken", type: "password", required: false },
  ],
  email: [
    url("server", "smtp://mail.example.com:587", "smtp(s|\\+insecure)?://[^\\/@\\s]+/?"),
    { key: "from", label: "from", type: "email" },
    { key: "to", label: "to", type: "email", multiple: true },
    { key: "username", label: "username", required: false },
    { key: "password", label: "password", type: "password" },
  ],
  heartbeat: [url("ping", "https://hc-ping.com/…")],
} satisfies Record<string, Setting[]>;

type Kind = keyof typeof SETTINGS;

function isValidUrl(text: string): boolean {
  // Some browsers check the host and the port only for the schemes that they know.
  const asHttp = text.replace(/^[^:]+/, "http");
  return URL.canParse(asHttp) && new URL(asHttp).port !== "0";
}

async function addReceiver(kind: Kind, name: string, values: Record<string, string>) {
  if (values.url && !isValidUrl(values.url)) throw new Error(receiverText.badUrl);
  if (values.password && values.url?.startsWith("smtp+insecure"))
    throw new Error(receiverText.needsTls);

  await createObject(SECRETS, SYSTEM_NAMESPACE, {
    metadata: { name: RECEIVER_PREFIX + name, labels: { [RECEIVER_LABEL]: kind } },
    stringData: kind === "telegram" ? { url: "https://api.telegram.org", ...values } : values,
  });
  toast(receiverText.added);
}

export function ReceiverDialog({ onClose }: { onClose: () => void }) {
  const [kind, setKind] = useState<Kind>("slack");
  const [name, setName] = useState("");
  const [values, setValues] = useState<Record<string, string>>({});

  const all: Setting[] = SETTINGS[kind];
  const settings = all.filter(({ key }) => key !== "password" || values.username);
  const given = settings.flatMap(({ key }) => (values[key] ? [[key, values[key]] as const] : []));
  const kinds = (Object.keys(SETTINGS) as Kind[]).map((value) => ({ value, label: value }));
  const changeKind = (value: Kind) => {
    setKind(value);
    setValues({});
  };

  return (
    <FormDialog
      title={receiverText.title}
      label={receiverText.add}
      onClose={onClose}
      run={() => addReceiver(kind, name || kind, Object.fromEntries(given))}
    >
      <SelectField label={common.type} value={kind} options={kinds} onChange={changeKind} />
      {settings.map(({ key, label, ...input }) => (
        <TextField
          key={key}
          label={receiverText[label]}
          required
          autoComplete={input.type === "password" ? "new-password" : "off"}
          {...input}
          value={values[key] ?? ""}
          onChange={(value) => setValues({ ...values, [key]: value })}
        />
      ))}
      <TextField
        label={common.name}
        hint={receiverText.nameHint}
        placeholder={kind}
        pattern="[a-z0-9]([a-z0-9\-]{0,61}[a-z0-9])?"
        value={name}
        onChange={setName}
      />
    </FormDialog>
  );
}
