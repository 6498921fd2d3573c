// React hooks that load data from the API server.
import { useCallback, useEffect, useMemo, useRef, useState, useSyncExternalStore } from "react";
import { serverNow } from "@/clock";
import { type ApiError, requestJson, sleep, toApiError } from "./client";
import { member } from "./cluster";
import type { Resource } from "./resources";
import {
  LOADING,
  type Loaded,
  type Selection,
  type Source,
  type TableRow,
  collectionState,
  sourceKey,
  subscribeToCollection,
} from "./watch";

export type { Loaded };

const OFF: Loaded<never> = { data: undefined, error: undefined, loading: false };

function useCollection<T>(source: Source | undefined): Loaded<T[]> {
  const key = source && sourceKey(source);
  const subscribe = useCallback(
    (listener: () => void) => (source ? subscribeToCollection(source, listener) : () => undefined),
    // eslint-disable-next-line react-hooks/exhaustive-deps -- the key identifies the source
    [key],
  );
  return useSyncExternalStore(subscribe, () => (key ? collectionState(key) : OFF)) as Loaded<T[]>;
}

/** Returns a live list, sorted by namespace and name. Loads nothing without a resource. */
export function useList<T>(resource: Resource<T> | undefined, selection?: Selection): Loaded<T[]> {
  return useCollection(resource && { ...selection, resource });
}

/** Like `useList`, but returns only the metadata and the columns that kubectl prints. */
export function useTable(
  resource: Resource | undefined,
  selection?: Selection & { name?: string },
): Loaded<TableRow[]> {
  return useCollection(resource && { ...selection, resource, asTable: true });
}

/** Returns a live object, or null while it does not exist. */
export function useObject<T>(
  resource: Resource<T> | undefined,
  namespace: string | undefined,
  name: string,
): Loaded<T | null> {
  const list = useCollection<T>(resource && { resource, namespace, name });
  return useMemo(() => ({ ...list, data: list.data && (list.data[0] ?? null) }), [list]);
}

/**
 * Calls `load` when `deps` change, and then every `refreshMs` while the tab is visible. The data stays
 * during a refresh, also a failed one, and is cleared when `deps` change.
 */
export function useAsync<T>(
  load: (signal: AbortSignal) => Promise<T>,
  deps: unknown[],
  refreshMs?: number,
): Loaded<T> & { reload: () => void } {
  // eslint-disable-next-line react-hooks/exhaustive-deps -- the caller lists the dependencies
  const input = useMemo(() => ({}), deps);
  const [result, setResult] = useState<{ input?: object; state: Loaded<T> }>({ state: LOADING });
  const [reloads, setReloads] = useState(0);
  const latestLoad = useLatest(load);
  useEffect(() => {
    const stop = new AbortController();
    const update = (change: Partial<Loaded<T>>) => {
      if (stop.signal.aborted) return;
      setResult((old) => ({
        input,
        state: { ...(old.input === input ? old.state : LOADING), loading: false, ...change },
      }));
    };
    const run = async () => {
      update({ loading: true });
      do {
        await latestLoad.current(stop.signal).then(
          (data) => update({ data, error: undefined }),
          (error) => update({ error: toApiError(error) }),
        );
        if (!refreshMs) return;
        await sleep(refreshMs, stop.signal);
        while (document.hidden && !stop.signal.aborted) await sleep(1000, stop.signal);
      } while (!stop.signal.aborted);
    };
    void run();
    return () => stop.abort();
  }, [input, reloads, refreshMs, latestLoad]);
  const state = result.input === input ? result.state : LOADING;
  const reload = useCallback(() => setReloads((count) => count + 1), []);
  return useMemo(() => ({ ...state, reload }), [state, reload]);
}

/** Returns a reference to the value of the latest render, for effects that must not restart. */
export function useLatest<T>(value: T): { readonly current: T } {
  const reference = useRef(value);
  useEffect(() => {
    reference.current = value;
  });
  return reference;
}

/** Tracks an operation that the user starts. */
export function useOperation() {
  const [state, setState] = useState<{ busy: boolean; error?: ApiError }>({ busy: false });
  const run = (operation: () => Promise<void>) => {
    if (state.busy) return;
    setState({ busy: true });
    operation().then(
      () => setState({ busy: false }),
      (error) => setState({ busy: false, error: toApiError(error) }),
    );
  };
  return { ...state, run, clearError: () => setState({ busy: state.busy }) };
}

export interface Scope {
  namespace?: string;
  name?: string;
  subresource?: string;
}

export async function can(
  verb: string,
  { group, plural }: Resource<unknown>,
  scope: Scope = {},
  signal?: AbortSignal,
): Promise<boolean> {
  // The hub lets only its administrators change objects in a member.
  const isChange = !["get", "list", "watch"].includes(verb) && scope.subresource !== "exec";
  const resourceAttributes =
    member && isChange
      ? { verb: "*", group: "*", resource: "*" }
      : { verb, group, resource: plural, ...scope };
  const body = {
    apiVersion: "authorization.k8s.io/v1",
    kind: "SelfSubjectAccessReview",
    spec: { resourceAttributes },
  };
  const path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
  const options = { method: "POST", body, signal, onHub: true };
  return (await requestJson<{ status: { allowed: boolean } }>(path, options)).status.allowed;
}

/** Returns whether the user has a right. If the review fails, the request itself will decide. */
export function useCan(verb: string, resource: Resource<unknown>, scope: Scope = {}) {
  const review = useAsync(
    (signal) => can(verb, resource, scope, signal),
    [verb, resource.group, resource.plural, scope.namespace, scope.name, scope.subresource],
  );
  return review.error ? true : review.data;
}

/** Returns the current time, and renders again every `ms`. */
export function useNow(ms = 1000): number {
  const [now, setNow] = useState(serverNow);
  useEffect(() => {
    const timer = setInterval(() => document.hidden || setNow(serverNow()), ms);
    return () => clearInterval(timer);
  }, [ms]);
  return now;
}
