// A shell command or another text, with a button that copies it.
import { Copy } from "lucide-react";
import { member } from "@/api/cluster";
import { defineMessages } from "@/i18n";
import { Button } from "./controls";
import { toast } from "./toast";

const m = defineMessages({
  copy: ["Copy the command", "复制命令"],
  copyValue: [(label: string) => `Copy: ${label}`, (label: string) => `复制：${label}`],
  copied: ["Copied", "已复制"],
  refused: [
    "The browser did not allow copying. Select the text instead.",
    "浏览器不允许复制，请手动选择文本。",
  ],
  inMember: [(name: string) => `Run in ${name}:`, (name: string) => `在 ${name} 中运行：`],
});

async function copy(text: string): Promise<void> {
  try {
    await navigator.clipboard.writeText(text);
    toast(m.copied);
  } catch {
    toast(m.refused, "warn");
  }
}

export function Command({ text }: { text: string }) {
  return (
    <div className="row command">
      {/* Pasted on the hub, it would act on the hub's object of the same name. */}
      {member && <span className="muted">{m.inMember(member)}</span>}
      <code className="grow">{text}</code>
      <Button variant="ghost" icon={Copy} title={m.copy} onClick={() => void copy(text)} />
    </div>
  );
}

/** A value that the user must enter elsewhere, such as a public key. */
export function Copyable({ label, text }: { label: string; text: string }) {
  return (
    <div className="row command" role="group" aria-label={label}>
      <code className="grow">{text}</code>
      <Button
        variant="ghost"
        icon={Copy}
        title={m.copyValue(label)}
        onClick={() => void copy(text)}
      />
    </div>
  );
}
