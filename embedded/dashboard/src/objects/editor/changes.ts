// The steps of a write from the editor or the deploy form: a dry run for the user to review, and then the
// same request for real.
import { ApiError, type RequestOptions, readExactly, request, toApiError } from "@/api/client";
import { FIELD_MANAGER } from "@/api/objects";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { type Conflict, type Manifest, comparableText } from "./server";

/** How often a write is tried while only the status of its object keeps changing. */
const WRITE_ATTEMPTS = 3;
const m = defineMessages({
  unchecked: [
    (title: string) => `It cannot be checked before ${title} has been applied.`,
    (title: string) => `应用 ${title} 之前无法校验。`,
  ],
  modified: [
    "The object was changed in the meantime. Review the changes again.",
    "对象在此期间已被修改，请重新预览更改。",
  ],
});

export interface Written {
  object: KubeObject;
  warnings: string[];
  conflicts?: Conflict[];
}

/** One write that the user asked for. */
export interface Change {
  title: string;
  /** Returns the object as it is now, if it exists. */
  read: () => Promise<KubeObject | undefined>;
  /** Must fail with a conflict if the object is newer than `current`. */
  write: (current: KubeObject | undefined, isDryRun: boolean) => Promise<Written>;
  /** For a change that may depend on earlier ones: what to show if the dry run fails without them. */
  manifest?: Manifest;
  /** Whether this change defines the kind of a later manifest. */
  defines?: (later: Manifest) => boolean;
  /** Whether an interrupted attempt may have made this change, so that it can be finished without a diff. */
  isResumed?: boolean;
}

export interface Preview {
  change: Change;
  before: string;
  after: string;
  warnings: string[];
  conflicts: Conflict[];
  error?: ApiError;
  /** The object, once the change has been applied. */
  applied?: KubeObject;
}

export async function send(
  path: string,
  options: RequestOptions,
  isDryRun: boolean,
): Promise<Written> {
  const query = {
    ...options.query,
    fieldManager: FIELD_MANAGER,
    fieldValidation: "Strict",
    dryRun: isDryRun ? "All" : undefined,
  };
  const response = await request(path, { ...options, query });

  const quoted = response.headers.get("warning")?.match(/"(?:[^"\\]|\\.)*"/g) ?? [];
  const warnings = quoted.map((text) => text.slice(1, -1).replace(/\\(.)/g, "$1"));
  return { object: await readExactly(response), warnings };
}

/** Returns the earlier change for lack of which a dry run has failed, such as a pod's ServiceAccount. */
function missingChange(
  manifest: Manifest,
  error: ApiError,
  earlier: Preview[],
): Change | undefined {
  const match = /"([^"]+)" not found|with name (\S+) was found/.exec(error.message);
  const missingName = match?.[1] ?? match?.[2];

  return earlier.find(({ change, before, after }) => {
    if (before === after) return false;
    if (error.code === 404 && change.defines?.(manifest)) return true;
    return !before && missingName !== undefined && change.manifest?.metadata.name === missingName;
  })?.change;
}

export async function preview(change: Change, earlier: Preview[]): Promise<Preview> {
  const empty = { change, before: "", after: "", warnings: [], conflicts: [] };

  const run = async (): Promise<Preview> => {
    const current = await change.read();
    const before = await comparableText(current);
    try {
      const { object, warnings, conflicts = [] } = await change.write(current, true);
      return { change, before, after: await comparableText(object), warnings, conflicts };
    } catch (error) {
      const missing = change.manifest && missingChange(change.manifest, toApiError(error), earlier);
      if (!missing) throw error;

      const after = await comparableText(change.manifest);
      return { ...empty, before, after, warnings: [m.unchecked(missing.title)] };
    }
  };
  return retryConflicts(run).catch((error) => ({ ...empty, error: toApiError(error) }));
}

/** Applies a change, unless more than the status of its object has changed since the preview. */
export function apply({ change, before, after }: Preview): Promise<KubeObject> {
  return retryConflicts(async () => {
    const current = await change.read();
    // Controllers go on changing a new object, for example while they bind a PVC.
    if (current && change.isResumed && before === after) return current;

    if ((await comparableText(current)) !== before) throw new ApiError(409, m.modified);
    return (await change.write(current, false)).object;
  });
}

async function retryConflicts<T>(run: () => Promise<T>): Promise<T> {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await run();
    } catch (error) {
      if (toApiError(error).reason !== "Conflict" || attempt === WRITE_ATTEMPTS) throw error;
    }
  }
}
