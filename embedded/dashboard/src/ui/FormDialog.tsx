// A dialog that runs an operation when it is submitted, and shows the operation's error.
import type { ReactNode } from "react";
import { useOperation } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { Button } from "./controls";
import { Dialog } from "./Dialog";
import { ErrorNotice } from "./feedback";

const m = defineMessages({ cancel: ["Cancel", "取消"] });

export interface FormDialogProps {
  title: string;
  /** The text of the submit button. */
  label: string;
  /** The dialog closes when this has succeeded. */
  run: () => Promise<unknown>;
  onClose: () => void;
  danger?: boolean;
  disabled?: boolean;
  wide?: boolean;
  children: ReactNode;
}

/** The error of a long form would be out of sight. */
function scrollIntoView(element: HTMLElement | null): void {
  element?.scrollIntoView({ block: "nearest" });
}

export function FormDialog(props: FormDialogProps) {
  const { title, label, run, onClose, danger, disabled, wide, children } = props;
  const operation = useOperation();

  return (
    <Dialog
      title={title}
      wide={wide}
      busy={operation.busy}
      onClose={onClose}
      onSubmit={() => operation.run(() => run().then(onClose))}
      footer={
        <>
          <Button onClick={onClose}>{m.cancel}</Button>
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
      {operation.error && (
        <div ref={scrollIntoView}>
          <ErrorNotice error={operation.error} />
        </div>
      )}
    </Dialog>
  );
}
