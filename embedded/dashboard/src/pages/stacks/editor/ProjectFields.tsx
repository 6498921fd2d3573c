// Where a stack's project comes from: Compose files in the editor, or a Git repository.
import { useState } from "react";
import { defineMessages } from "@/i18n";
import { Editor } from "@/objects/editor/Editor";
import { Card, Notice, Prose, Select, TextField } from "@/ui";
import { sourceText } from "../GitSettings";
import type { Repository } from "../service";
import { NEW_FILES, type SectionProps } from "./form";

export const fileText = defineMessages({ title: ["Compose file", "Compose 文件"] });
const m = defineMessages({
  paste: [
    "Paste the file here. Write ${NAME} for a password or another value that you want to fill in below.",
    "请在此粘贴文件。对于密码或其他想在下方填写的值，请写成 ${NAME}。",
  ],
  readOnly: ["This file is read-only", "此文件为只读"],
  urlHint: [
    "For an SSH address, the cluster makes a deploy key, and shows you its public half next.",
    "对于 SSH 地址，集群会生成部署密钥，并在下一步显示其公钥。",
  ],
  root: ["The root of the repository", "仓库的根目录"],
  token: ["Access token", "访问令牌"],
  tokenHint: [
    "Only for a private repository with an HTTPS address. It needs only read access.",
    "仅用于使用 HTTPS 地址的私有仓库。它只需要读取权限。",
  ],
  keepsToken: [
    "Leave it empty to keep the token that the stack has for this address.",
    "留空则保留应用栈用于此地址的现有令牌。",
  ],
});

interface FilesProps extends SectionProps {
  isLocked: boolean;
  /** Called for Ctrl+S. */
  onSave: () => void;
}

export function FileFields({ form, source, change, isLocked, onSave }: FilesProps) {
  const [chosen, setChosen] = useState<string>();
  // A stack whose first request was refused has no file yet.
  const hasStored = source && (source.files.length > 0 || source.readOnly || source.git);
  const files = form.files ?? (hasStored ? source.files : NEW_FILES);
  const file = files.find(({ name }) => name === chosen) ?? files[0];
  if (!file && source?.git) return null;

  const edit = (text: string) =>
    change({ files: files.map((one) => (one === file ? { ...one, text } : one)) });
  const options = files.map(({ name }) => ({ value: name, label: name }));
  const choice = file && files.length > 1 && (
    <Select label={fileText.title} value={file.name} options={options} onChange={setChosen} />
  );

  return (
    <Card title={fileText.title} actions={choice}>
      <div className="stack">
        {!hasStored && <p className="muted">{m.paste}</p>}
        {source?.readOnly && (
          <Notice tone="muted" title={m.readOnly}>
            <Prose text={source.readOnly} />
          </Notice>
        )}
        {file && (
          <div className="stack compose-file">
            <Editor
              key={file.name}
              value={file.text}
              readOnly={isLocked || Boolean(source?.readOnly)}
              onChange={edit}
              onSave={onSave}
            />
          </div>
        )}
      </div>
    </Card>
  );
}

export function RepositoryFields({ form, source, change }: SectionProps) {
  const git = form.git ?? source?.git ?? { url: "" };
  const set = (field: keyof Repository) => (value: string) =>
    change({ git: { ...git, [field]: value.trim() } });

  return (
    <Card title={sourceText.repository}>
      <div className="stack">
        <TextField
          label={sourceText.url}
          hint={m.urlHint}
          placeholder="https://github.com/example/shop.git"
          required
          value={git.url}
          onChange={set("url")}
        />
        <div className="field-row">
          <TextField
            label={sourceText.branch}
            placeholder={sourceText.defaultBranch}
            value={git.branch ?? ""}
            onChange={set("branch")}
          />
          <TextField
            label={sourceText.path}
            placeholder={m.root}
            value={git.path ?? ""}
            onChange={set("path")}
          />
        </div>
        <TextField
          label={m.token}
          hint={source?.git ? m.keepsToken : m.tokenHint}
          type="password"
          autoComplete="new-password"
          value={git.token ?? ""}
          onChange={set("token")}
        />
      </div>
    </Card>
  );
}
