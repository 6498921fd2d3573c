// Polls the diagnosis, which the server computes for each request. A hidden tab sends none.
import { type Query, requestJson } from "@/api/client";
import { type Loaded, useAsync } from "@/api/hooks";
import { useTranslated } from "@/i18n";
import type { ObjectRef } from "@/router";
import { type Explanation, type Report, verdictsOf } from "./model";

const API = "/clusterd/v1/diagnosis";
const REFRESH_MS = 10_000;

/** Loads nothing without a query. */
export function useDiagnosis<T>(route: string, query: Query | undefined, refreshMs = REFRESH_MS) {
  const state = useAsync(
    async (signal) => query && requestJson<T>(`${API}/${route}`, { query, signal }),
    [route, JSON.stringify(query)],
    query && refreshMs,
  );
  return state as Loaded<T> & Pick<typeof state, "reload">;
}

export function useReport(scope: { namespace: string } | undefined) {
  return useDiagnosis<Report>("status", scope);
}

export function useExplanation(
  target: (ObjectRef & { resource?: string }) | { url: string } | undefined,
) {
  return useDiagnosis<Explanation>("why", target && { ...target });
}

/** Returns the most urgent problem of each object, by its `refKey`. */
export function useVerdicts(scope: { namespace: string } | undefined) {
  const report = useReport(scope).data;
  return useTranslated(() => verdictsOf(report), [report]);
}
