// The dialog that confirms an action on an object, runs it and shows its error.
import { useState } from "react";
import type { Resource } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { FormDialog, type FormDialogProps, Notice, toast } from "@/ui";

const m = defineMessages({
  namespace: ["In the namespace", "所在命名空间："],
  replaced: [
    (kind: string) =>
      `This ${kind} was deleted, and another one has taken its name. Close this dialog and check the new one.`,
    (kind: string) => `此 ${kind} 已被删除，另一个对象使用了它的名称。请关闭此对话框并检查新对象。`,
  ],
});

export interface ActionProps {
  resource: Resource;
  object: KubeObject;
  onClose: () => void;
}

export function actionTitle(label: string, { kind, metadata }: KubeObject): string {
  return `${label} ${kind} ${metadata.name}`;
}

interface ConfirmProps extends ActionProps, Omit<FormDialogProps, "title"> {
  /** The message after success. */
  done: string;
}

/** Acts only on the object that it was opened for. Use a `key` to let the user choose another. */
export function Confirm({ object, run, done, disabled, children, ...dialog }: ConfirmProps) {
  const { namespace, name, uid } = object.metadata;
  const [confirmedUid] = useState(uid);
  const isReplaced = uid !== confirmedUid;

  const submit = async () => {
    await run();
    toast(`${name}: ${done}`);
  };

  return (
    <FormDialog
      {...dialog}
      title={actionTitle(dialog.label, object)}
      disabled={disabled || isReplaced}
      run={submit}
    >
      {namespace && (
        <p>
          {m.namespace} <strong>{namespace}</strong>
        </p>
      )}
      {isReplaced ? <Notice tone="error">{m.replaced(object.kind)}</Notice> : children}
    </FormDialog>
  );
}
