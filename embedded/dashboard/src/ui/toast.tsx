// Short messages that confirm an action and disappear.
import type { Tone } from "@/status";
import { Store, useStore } from "@/store";
import { Notice } from "./feedback";

const VISIBLE_MS = 5000;
const toasts = new Store<{ id: number; text: string; tone: Tone }[]>([]);
let lastId = 0;

export function toast(text: string, tone: Tone = "ok"): void {
  const id = ++lastId;
  toasts.set([...toasts.get().slice(-3), { id, text, tone }]);
  const remove = () => toasts.set(toasts.get().filter((other) => other.id !== id));
  setTimeout(remove, tone === "ok" ? VISIBLE_MS : 3 * VISIBLE_MS);
}

export function Toasts() {
  return (
    <div className="toasts" aria-live="polite">
      {useStore(toasts).map(({ id, text, tone }) => (
        <Notice key={id} tone={tone}>
          {text}
        </Notice>
      ))}
    </div>
  );
}
