// What users have typed and not yet saved. A draft is kept outside its page, so it survives a new sign-in and
// the deletion of its object. It may contain Secrets, so it is only in memory.
import { useEffect, useState } from "react";
import { Store, useStore } from "./store";

/** The drafts by user and page. */
const drafts = new Store<ReadonlyMap<string, unknown>>(new Map());
let user = "";
/** The question about other work, such as a terminal, which ends when the user leaves its page. */
let leaveQuestion: string | undefined;

function keyOf(pathname: string): string {
  return JSON.stringify([user, pathname]);
}

function setDraft(key: string, draft: unknown): void {
  const changed = new Map(drafts.get());
  if (draft === undefined) changed.delete(key);
  else changed.set(key, draft);
  drafts.set(changed);
}

/** Selects whose drafts the pages get. Call it after each sign-in, before a page is shown. */
export function selectDraftsOf(name: string): void {
  user = name;
}

export function hasDraft(pathname: string): boolean {
  return drafts.get().has(keyOf(pathname));
}

/** Returns whether closing the browser's tab would lose a draft of any user. */
export function hasAnyDraft(): boolean {
  return drafts.get().size > 0;
}

export function discardDraft(pathname: string): void {
  setDraft(keyOf(pathname), undefined);
}

export function currentLeaveQuestion(): string | undefined {
  return leaveQuestion;
}

/** Makes the dashboard ask `question` before the user leaves the page. */
export function useLeaveQuestion(question: string | undefined): void {
  useEffect(() => {
    if (!question) return;
    leaveQuestion = question;
    return () => (leaveQuestion = undefined);
  }, [question]);
}

/** Like `useState`, for the one draft of the current page. `undefined` means that there is none. */
export function useDraft<T>(): [T | undefined, (draft: T | undefined) => void] {
  const [key] = useState(() => keyOf(location.pathname));
  return [useStore(drafts).get(key) as T | undefined, (draft) => setDraft(key, draft)];
}
