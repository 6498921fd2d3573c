// A modal dialog. The browser confines the focus to it and closes it on Escape.
import { X } from "lucide-react";
import { type ReactNode, useLayoutEffect, useRef } from "react";
import { isReachable } from "@/api/connection";
import { useLeaveQuestion } from "@/drafts";
import { defineMessages } from "@/i18n";
import { useStore } from "@/store";
import { Button } from "./controls";
import { Notice } from "./feedback";

const m = defineMessages({
  close: ["Close", "关闭"],
  unanswered: [
    "The server does not answer. The request may still take effect, even if you close this dialog.",
    "服务器没有响应。即使关闭此对话框，请求仍可能生效。",
  ],
});

interface DialogProps {
  title: string;
  onClose: () => void;
  /** Called for a submit button, and for Enter in an input. */
  onSubmit?: () => void;
  /** A request is under way. It cannot be taken back, so the dialog cannot be changed or closed. */
  busy?: boolean;
  /** What to ask before the dialog is closed or left, if it has something that would be lost. */
  question?: string;
  footer?: ReactNode;
  wide?: boolean;
  children?: ReactNode;
}

export function Dialog(props: DialogProps) {
  const { title, onClose, onSubmit, busy, question, footer, wide, children } = props;
  const element = useRef<HTMLDialogElement>(null);
  const submitter = useRef<Element>(null);
  // A server that hangs must not hold the user in the dialog.
  const isLocked = useStore(isReachable) && busy;

  useLeaveQuestion(question);
  const close = () => {
    if (isLocked || (question && !confirm(question))) element.current?.showModal();
    else onClose();
  };

  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    dialog?.querySelector<HTMLElement>("input:not([type=checkbox]), select")?.focus();
    return () => dialog?.close();
  }, []);

  // A disabled control loses the focus. It gets it back if the request fails.
  useLayoutEffect(() => {
    if (!busy && submitter.current instanceof HTMLElement) submitter.current.focus();
  }, [busy]);

  return (
    <dialog
      ref={element}
      className={wide ? "dialog dialog-wide" : "dialog"}
      aria-label={title}
      onCancel={(event) => isLocked && event.preventDefault()}
      // Browsers do not let a page refuse a second Escape.
      onClose={close}
    >
      <form
        onSubmit={(event) => {
          event.preventDefault();
          submitter.current = document.activeElement;
          onSubmit?.();
        }}
      >
        <fieldset disabled={isLocked}>
          <header>
            <h2>{title}</h2>
            <Button variant="ghost" icon={X} title={m.close} onClick={close} />
          </header>
          <div className="dialog-body stack">
            {children}
            {busy && !isLocked && <Notice tone="warn">{m.unanswered}</Notice>}
          </div>
          {footer && <footer>{footer}</footer>}
        </fieldset>
      </form>
    </dialog>
  );
}
