// Navigation. The URL holds the whole state of a view, so that every view can be shared.
import { type ComponentProps, type MouseEvent, useCallback, useSyncExternalStore } from "react";
import { member } from "./api/cluster";
import { type Resource, findKind, resourceId } from "./api/resources";
import { currentLeaveQuestion, discardDraft, hasAnyDraft, hasDraft } from "./drafts";
import { defineMessages } from "./i18n";
import { Store } from "./store";

const BASE = "/ui";
const m = defineMessages({
  discard: ["Discard your unsaved changes?", "放弃未保存的更改？"],
});

const currentUrl = new Store(new URL(location.href));
const publish = () => currentUrl.set(new URL(location.href));

addEventListener("popstate", () => {
  // A sign-in link changes only the fragment.
  const { pathname, search } = currentUrl.get();
  const isSameView = location.pathname === pathname && location.search === search;
  if (isSameView || confirmLeaving()) publish();
  else history.pushState(null, "", currentUrl.get());
});
addEventListener("beforeunload", (event) => {
  if (hasAnyDraft() || currentLeaveQuestion()) event.preventDefault();
});

/** Asks before work is lost, and discards the page's draft unless the user wants to stay. */
export function confirmLeaving(): boolean {
  const { pathname } = currentUrl.get();
  const question = hasDraft(pathname) ? m.discard : currentLeaveQuestion();
  if (question && !confirm(question)) return false;

  discardDraft(pathname);
  return true;
}

/** Returns the address of a path below /ui in a member of the federation, or for "" in the hub. */
export function clusterHref(cluster: string, to: string, namespace: string): string {
  const url = new URL(BASE + to, location.origin);
  if (cluster) url.searchParams.set("cluster", cluster);
  if (namespace && !url.searchParams.has("namespace")) url.searchParams.set("namespace", namespace);
  if (url.searchParams.get("namespace") === "") url.searchParams.delete("namespace");
  return url.pathname + url.search;
}

/** Opens a path below /ui. The selected namespace is kept unless `to` names one. */
export function navigate(to: string, { replace = false } = {}): void {
  if (!confirmLeaving()) return;
  const target = clusterHref(member, to, currentUrl.get().searchParams.get("namespace") ?? "");
  history[replace ? "replaceState" : "pushState"](null, "", target);
  publish();
}

/** Changes query parameters. `null` and "" remove one. */
export function setParams(changes: Record<string, string | null>, { push = false } = {}): void {
  const url = new URL(location.href);
  for (const [name, value] of Object.entries(changes)) {
    if (value) url.searchParams.set(name, value);
    else url.searchParams.delete(name);
  }
  history[push ? "pushState" : "replaceState"](null, "", url);
  publish();
}

/** Returns the path below /ui, without a trailing slash except for the root. */
export function usePath(): string {
  const path = useSyncExternalStore(currentUrl.subscribe, () => currentUrl.get().pathname);
  return path.slice(BASE.length).replace(/\/+$/, "") || "/";
}

export function useParam(name: string, fallback = ""): [string, (value: string) => void] {
  const read = () => currentUrl.get().searchParams.get(name) ?? fallback;
  const write = useCallback(
    (value: string) => setParams({ [name]: value === fallback ? null : value }),
    [name, fallback],
  );
  return [useSyncExternalStore(currentUrl.subscribe, read), write];
}

/** Returns the selected namespace, or "" for all. */
export function useNamespace(): string {
  return useParam("namespace")[0];
}

export function Link({ to, onClick, ...rest }: { to: string } & ComponentProps<"a">) {
  const namespace = useNamespace();
  const open = (event: MouseEvent<HTMLAnchorElement>) => {
    onClick?.(event);
    if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    navigate(to);
  };
  return <a {...rest} href={clusterHref(member, to, namespace)} onClick={open} />;
}

export interface ObjectRef {
  apiVersion?: string;
  kind: string;
  namespace?: string;
  name: string;
}

export type ObjectTab = "logs" | "terminal" | "yaml" | "events" | "usage" | "revisions" | "changes";

export function listPath(resource: Resource, filter = ""): string {
  return `/resources/${resourceId(resource)}${filter && `?q=${encodeURIComponent(filter)}`}`;
}

export function objectPath(ref: ObjectRef, tab?: ObjectTab): string {
  const resource = findKind(ref.apiVersion, ref.kind);
  if (!resource) return "/resources";
  const segments = resource.namespaced ? [ref.namespace ?? "", ref.name] : [ref.name];
  const path = [listPath(resource), ...segments.map(encodeURIComponent)].join("/");
  return tab ? `${path}?tab=${tab}` : path;
}
