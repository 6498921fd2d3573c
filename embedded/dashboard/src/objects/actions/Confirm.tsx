// The dialog that confirms an action on an object, runs it and shows its error.
import type { ReactNode } from "react";
import { request } from "@/api/client";
import { useOperation } from "@/api/hooks";
import { type Resource, objectUrl } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { Button, Dialog, ErrorNotice, toast } from "@/ui";
import { common } from "../names";

export const FIELD_MANAGER = "clusterd-dashboard";

export interface ActionProps {
  resource: Resource;
  object: KubeObject;
  onClose: () => void;
}

export async function patchObject(
  { resource, object }: Omit<ActionProps, "onClose">,
  body: unknown,
  type: "merge" | "json" | "strategic-merge" = "merge",
  subresource = "",
): Promise<void> {
  await request(objectUrl(resource, object, subresource), {
    method: "PATCH",
    contentType: `application/${type}-patch+json`,
    query: { fieldManager: FIELD_MANAGER },
    body,
  });
}

export function actionTitle(label: string, { kind, metadata }: KubeObject): string {
  return `${label} ${kind} ${metadata.name}`;
}

interface ConfirmProps extends ActionProps {
  label: string;
  run: () => Promise<unknown>;
  /** The message after success. */
  done: string;
  danger?: boolean;
  disabled?: boolean;
  wide?: boolean;
  children: ReactNode;
}

export function Confirm({
  object,
  onClose,
  label,
  run,
  done,
  danger,
  disabled,
  wide,
  children,
}: ConfirmProps) {
  const operation = useOperation();
  const submit = async () => {
    await run();
    toast(`${object.metadata.name}: ${done}`);
    onClose();
  };
  return (
    <Dialog
      title={actionTitle(label, object)}
      wide={wide}
      onClose={onClose}
      onSubmit={() => operation.run(submit)}
      footer={
        <>
          <Button onClick={onClose}>{common.cancel}</Button>
          <Button
            type="submit"
            variant={danger ? "danger" : "primary"}
            busy={operation.busy}
            disabled={disabled}
          >
            {label}
          </Button>
        </>
      }
    >
      {children}
      <ErrorNotice error={operation.error} />
    </Dialog>
  );
}
