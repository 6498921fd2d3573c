// A modal dialog. The browser confines the focus to it and closes it on Escape.
import { X } from "lucide-react";
import { type ReactNode, useLayoutEffect, useRef } from "react";
import { defineMessages } from "@/i18n";
import { Button } from "./controls";

const m = defineMessages({ close: ["Close", "关闭"] });

interface DialogProps {
  title: string;
  onClose: () => void;
  /** Called for a submit button, and for Enter in an input. */
  onSubmit?: () => void;
  footer?: ReactNode;
  wide?: boolean;
  children?: ReactNode;
}

export function Dialog({ title, onClose, onSubmit, footer, wide, children }: DialogProps) {
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    dialog?.querySelector<HTMLElement>("input:not([type=checkbox]), select")?.focus();
    return () => dialog?.close();
  }, []);
  return (
    <dialog
      ref={element}
      className={wide ? "dialog dialog-wide" : "dialog"}
      aria-label={title}
      onClose={onClose}
    >
      <form
        onSubmit={(event) => {
          event.preventDefault();
          onSubmit?.();
        }}
      >
        <header>
          <h2>{title}</h2>
          <Button variant="ghost" icon={X} title={m.close} onClick={onClose} />
        </header>
        <div className="dialog-body stack">{children}</div>
        {footer && <footer>{footer}</footer>}
      </form>
    </dialog>
  );
}
