// HTTP requests to the API server, with the session's token.
import { followServerClock } from "@/clock";
import { defineMessages } from "@/i18n";
import { Store, savedStore } from "@/store";
import { clusterPath } from "./cluster";

const m = defineMessages({
  unreachable: ["The server cannot be reached.", "无法连接到服务器。"],
  rounded: [
    "This browser would round a large number in the object. Use a newer browser.",
    "此浏览器会对对象中的大数进行舍入，请使用较新的浏览器。",
  ],
});

/** The session's bearer token. There is no cookie, so another site cannot send a request with it. */
export const sessionToken = savedStore("clusterd.token");
/** Whether the server ended the session, as opposed to the user. */
export const sessionExpired = new Store(false);

export class ApiError extends Error {
  /** `code` is the HTTP status, or 0 if there was no response. */
  constructor(
    readonly code: number,
    message: string,
    readonly reason = "",
  ) {
    super(message);
  }
}

export function toApiError(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  return new ApiError(0, error instanceof Error ? error.message : String(error));
}

export type Query = Record<string, string | number | boolean | string[] | undefined>;

export interface RequestOptions {
  method?: string;
  query?: Query;
  /** Sent as JSON, or as a form if it is `URLSearchParams`. */
  body?: unknown;
  contentType?: string;
  accept?: string;
  signal?: AbortSignal;
  /** Replaces the session's token. "" sends none. */
  token?: string;
  /** Asks the cluster that serves the dashboard, even if a member is selected. */
  onHub?: boolean;
}

export function withQuery(path: string, query: Query = {}): string {
  const parameters = new URLSearchParams();
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values].flat()) {
      if (value !== undefined && value !== "") parameters.append(name, String(value));
    }
  }
  const text = parameters.toString();
  return text ? `${path}?${text}` : path;
}

async function responseError(response: Response): Promise<ApiError> {
  const text = await response.text().catch(() => "");
  try {
    const { message, error, reason, errorType } = JSON.parse(text) as Record<string, string>;
    return new ApiError(response.status, message ?? error ?? text, reason ?? errorType);
  } catch {
    return new ApiError(response.status, text.slice(0, 500).trim() || `HTTP ${response.status}`);
  }
}

/** Sends a request, and throws an `ApiError` unless the status is 2xx. */
export async function request(path: string, options: RequestOptions = {}): Promise<Response> {
  const { method, signal, token = sessionToken.get() } = options;
  const headers = new Headers({ accept: options.accept ?? "application/json" });
  if (token) headers.set("authorization", `Bearer ${token}`);
  let body: BodyInit | undefined;
  if (options.body instanceof URLSearchParams) {
    body = options.body;
  } else if (options.body !== undefined) {
    body = JSON.stringify(options.body);
    headers.set("content-type", options.contentType ?? "application/json");
  }
  const init = { method, headers, body, signal, cache: "no-store", redirect: "error" } as const;
  const url = withQuery(options.onHub ? path : clusterPath(path), options.query);
  const response = await fetch(url, init).catch(() => {
    throw new ApiError(0, m.unreachable);
  });

  followServerClock(response.headers.get("date"));
  if (response.ok) return response;
  if (response.status === 401 && token && token === sessionToken.get()) await checkSession(token);
  throw await responseError(response);
}

/** Signs out if the token is no longer valid. A 401 alone may come from an aggregated API. */
async function checkSession(token: string): Promise<void> {
  const headers = { authorization: `Bearer ${token}` };
  const response = await fetch("/api", { headers, cache: "no-store" }).catch(() => undefined);
  if (response?.status !== 401 || token !== sessionToken.get()) return;
  sessionExpired.set(true);
  sessionToken.set("");
}

export async function requestJson<T>(path: string, options?: RequestOptions): Promise<T> {
  return (await (await request(path, options)).json()) as T;
}

/** Replaces an integer that a double cannot hold by a value that `JSON.stringify` writes digit for digit. */
function keepDigits(_key: string, value: unknown, context?: { source?: string }): unknown {
  if (!Number.isInteger(value) || Number.isSafeInteger(value)) return value;

  const { rawJSON } = JSON as { rawJSON?: (text: string) => unknown };
  if (!rawJSON || !context?.source) throw new ApiError(0, m.rounded);
  return rawJSON(context.source);
}

/**
 * Reads a response of which some part will be sent back. Lists, watches and `requestJson` round large
 * integers, so their objects are only for display.
 */
export async function readExactly<T>(response: Response): Promise<T> {
  const text = await response.text().catch(() => {
    throw new ApiError(0, m.unreachable);
  });
  return JSON.parse(text, keepDigits) as T;
}

/** Yields the lines of a streamed response, as many at a time as have arrived. */
export async function* readLines(response: Response): AsyncGenerator<string[]> {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  if (!reader) return;
  let rest = "";
  try {
    for (;;) {
      const { done, value } = await reader.read().catch(() => {
        throw new ApiError(0, m.unreachable);
      });
      if (done) break;
      const lines = (rest + value).split("\n");
      rest = lines.pop() ?? "";
      if (lines.length > 0) yield lines;
    }
    if (rest) yield [rest];
  } finally {
    reader.cancel().catch(() => undefined);
  }
}

export function download(name: string, blob: Blob): void {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(blob);
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

/** Resolves after `ms`, or as soon as `signal` is aborted. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const finish = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, signal?.aborted ? 0 : ms);
    signal?.addEventListener("abort", finish);
  });
}
