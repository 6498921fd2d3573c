// A button that asks for a confirmation, and then replaces a stack's spec with a request.
import type { LucideIcon } from "lucide-react";
import { type ReactNode, useState } from "react";
import { defineMessages } from "@/i18n";
import { type Stack, stackName, submitRequest } from "@/objects/stacks";
import { navigate } from "@/router";
import { Button, FormDialog, Notice } from "@/ui";
import { stackPath } from "./links";

const m = defineMessages({
  title: [
    (label: string, name: string) => `${label}: ${name}`,
    (label: string, name: string) => `${label}：${name}`,
  ],
  namespace: ["In the namespace", "所在命名空间："],
  changed: [
    "The stack has had another request since you opened this dialog. Close it, and check the stack again.",
    "打开此对话框后，应用栈收到了另一个请求。请关闭对话框并重新检查应用栈。",
  ],
  overtakes: [
    "An earlier request is still in progress. This one ends it, wherever it has come to.",
    "先前的请求仍在进行中。此请求会使其就地中止。",
  ],
});

interface Props {
  stack: Stack;
  label: string;
  icon?: LucideIcon;
  variant?: "primary" | "ghost";
  danger?: boolean;
  spec: object;
  /** Says what the request does. */
  children: ReactNode;
}

export function BusyNotice({ stack: { status } }: { stack: Stack }) {
  const isBusy =
    status?.deployment?.outcome === "Deploying" || status?.operation?.outcome === "InProgress";
  return isBusy && <Notice tone="warn">{m.overtakes}</Notice>;
}

function RequestDialog({ onClose, ...props }: Props & { onClose: () => void }) {
  // The user confirms what the dialog showed when it opened, whatever the status says by now.
  const [{ stack, label, danger, spec, children }] = useState(props);
  const [isSending, setSending] = useState(false);
  const { uid, generation } = props.stack.metadata;
  const hasChanged = uid !== stack.metadata.uid || generation !== stack.metadata.generation;

  async function run() {
    setSending(true);
    await submitRequest(stack, spec).finally(() => setSending(false));
    navigate(stackPath(stack));
  }

  return (
    <FormDialog
      {...{ label, danger, run, onClose }}
      title={m.title(label, stackName(stack))}
      disabled={hasChanged}
    >
      <p>
        {m.namespace} <strong>{stack.metadata.namespace}</strong>
      </p>
      {children}
      {!hasChanged && <BusyNotice stack={props.stack} />}
      {hasChanged && !isSending && <Notice tone="error">{m.changed}</Notice>}
    </FormDialog>
  );
}

export function RequestButton(props: Props) {
  const [isOpen, setOpen] = useState(false);

  return (
    <>
      <Button icon={props.icon} variant={props.variant} onClick={() => setOpen(true)}>
        {props.label}
      </Button>
      {isOpen && <RequestDialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}
