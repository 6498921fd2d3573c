// The dialog that confirms an action on an object, runs it and shows its error.
import type { Resource } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { FormDialog, type FormDialogProps, toast } from "@/ui";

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

export function Confirm({ object, run, done, ...dialog }: ConfirmProps) {
  const submit = async () => {
    await run();
    toast(`${object.metadata.name}: ${done}`);
  };
  return <FormDialog {...dialog} title={actionTitle(dialog.label, object)} run={submit} />;
}
