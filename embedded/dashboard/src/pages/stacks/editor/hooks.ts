// Asks the server about a draft while the user types, and follows the request that the draft has become.
import { useEffect, useState } from "react";
import { type ApiError, sleep } from "@/api/client";
import { useAsync, useObject } from "@/api/hooks";
import { STACKS, type Stack } from "@/objects/stacks";
import { type Draft, type Preview, type Submitted, previewDraft } from "../service";

const TYPING_PAUSE_MS = 600;

/** Loads nothing without a draft. The last answer stays until the next one, so that no field disappears. */
export function useLivePreview(draft: Draft | undefined, trigger: unknown) {
  const [latest, setLatest] = useState<{ preview?: Preview; error?: ApiError }>({});
  const { data, error } = useAsync(
    async (signal) => {
      await sleep(TYPING_PAUSE_MS, signal);
      return draft && !signal.aborted ? previewDraft(draft, signal) : undefined;
    },
    [JSON.stringify(draft), trigger],
  );

  useEffect(() => {
    if (data || error) setLatest((old) => ({ preview: data ?? old.preview, error }));
  }, [data, error]);
  return draft ? latest : {};
}

type Fate = "pending" | "accepted" | "refused" | "overtaken";

function fateOf(stack: Stack | null | undefined, { generation }: Submitted): Fate {
  if (stack === null) return "overtaken";

  const { deployment, git, observedGeneration = 0 } = stack?.status ?? {};
  if (git?.author.generation === generation) return "accepted";
  if (deployment?.generation !== generation) {
    return observedGeneration > generation ? "overtaken" : "pending";
  }

  if (deployment.outcome === "Refused") return "refused";
  if (deployment.record || deployment.outcome === "Succeeded") return "accepted";
  return deployment.outcome === "Deploying" ? "pending" : "refused";
}

/** Only a request that the cluster has accepted has stored the user's text. */
export function useRequest(submitted: Submitted | undefined) {
  const { data, error } = useObject(
    submitted && STACKS,
    submitted?.namespace,
    submitted?.objectName ?? "",
  );
  return { stack: data ?? undefined, error, fate: submitted && fateOf(data, submitted) };
}
