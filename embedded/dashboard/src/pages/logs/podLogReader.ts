// Follows the logs of several containers, across restarts and lost connections, and merges them by time.
import { readLines, request, sleep, toApiError } from "@/api/client";
import { PODS, objectUrl } from "@/api/resources";
import type { Pod } from "@/api/types";
import { Store } from "@/store";

const LINES_MAX = 3000;
const CHARACTERS_MAX = 8_000_000;
const INITIAL_LINES = 1000;
/** Lines within this time cause one render. */
const BATCH_MS = 250;
const RETRY_MS = 3000;

export interface LogSource {
  pod: Pod;
  container: string;
}

export interface LogLine {
  id: number;
  /** RFC 3339 with nine digits after the point, so that it sorts as text. */
  time: string;
  text: string;
  pod: string;
  container: string;
}

export interface PodLog {
  lines: LogLine[];
  /** Why containers have no log, by source. */
  errors: Map<string, string>;
  isLoading: boolean;
}

const sourceKey = ({ pod, container }: LogSource) => `${pod.metadata.uid}/${container}`;

function statusOf({ pod: { status }, container }: LogSource) {
  const lists = [
    status?.containerStatuses,
    status?.initContainerStatuses,
    status?.ephemeralContainerStatuses,
  ];
  return lists.flatMap((list) => list ?? []).find(({ name }) => name === container);
}

/** Returns a key that changes when there may be a new log to read. */
function runKey(source: LogSource): string {
  const { restartCount, state } = statusOf(source) ?? {};
  return `${sourceKey(source)}/${restartCount}/${Object.keys(state ?? {}).join()}`;
}

function parseLine(line: string): { time?: string; text: string } {
  const match = /^(\d{4}-\d\d-\d\dT[\d:]{8})(?:\.(\d+))?Z ?/.exec(line);
  const text = line.slice(match?.[0].length).replace(/\r$/, "");
  return { time: match ? `${match[1]}.${(match[2] ?? "").padEnd(9, "0")}Z` : undefined, text };
}

export class PodLogReader {
  readonly state = new Store<PodLog>({ lines: [], errors: new Map(), isLoading: true });
  private streams = new Map<string, AbortController>();
  private lastTimes = new Map<string, string>();
  private errors = new Map<string, string>();
  private pending: LogLine[] = [];
  private lastId = 0;
  private timer: number | undefined;

  /** With `previous`, reads the run before each container's current one. */
  constructor(private previous: boolean) {}

  /** Reads exactly these sources from now on. Lines that were read before stay. */
  setSources(sources: LogSource[]): void {
    const wanted = new Map(sources.map((source) => [runKey(source), source]));
    for (const [key, stream] of this.streams) {
      if (wanted.has(key)) continue;
      stream.abort();
      this.streams.delete(key);
      this.setError(key, undefined);
    }
    for (const [key, source] of wanted) {
      if (this.streams.has(key)) continue;
      const stream = new AbortController();
      this.streams.set(key, stream);
      void this.follow(key, source, sources.length, stream.signal);
    }
  }

  private async follow(
    key: string,
    source: LogSource,
    sourceCount: number,
    signal: AbortSignal,
  ): Promise<void> {
    const isRunning = !this.previous && Boolean(statusOf(source)?.state?.running);
    while (!signal.aborted) {
      try {
        await this.read(key, source, Math.ceil(INITIAL_LINES / sourceCount), signal);
        if (!isRunning) return;
      } catch (thrown) {
        if (signal.aborted) return;
        const { code, message } = toApiError(thrown);
        this.setError(key, message);
        if (code === 400 || code === 403 || code === 404) return;
      }
      await sleep(RETRY_MS, signal);
    }
  }

  private async read(
    key: string,
    source: LogSource,
    tailLines: number,
    signal: AbortSignal,
  ): Promise<void> {
    const { pod, container } = source;
    const since = this.lastTimes.get(sourceKey(source));
    const start = since
      ? { sinceTime: `${since.slice(0, 19)}Z`, tailLines: LINES_MAX }
      : { tailLines };
    const query = {
      container,
      timestamps: true,
      follow: !this.previous,
      previous: this.previous,
      ...start,
    };
    const response = await request(objectUrl(PODS, pod, "log"), { query, signal, accept: "*/*" });
    this.setError(key, undefined);
    let time = since ?? "";
    for await (const lines of readLines(response)) {
      for (const line of lines.map(parseLine)) {
        time = line.time ?? time;
        // `sinceTime` has only whole seconds, so it repeats some lines.
        if (since && time <= since) continue;
        this.pending.push({
          id: ++this.lastId,
          time,
          text: line.text,
          pod: pod.metadata.name,
          container,
        });
        this.lastTimes.set(sourceKey(source), time);
      }
      if (this.pending.length > 2 * LINES_MAX) this.pending = this.pending.slice(-LINES_MAX);
      this.publishSoon();
    }
  }

  private setError(key: string, message: string | undefined): void {
    if (message) this.errors.set(key, message);
    else this.errors.delete(key);
    this.publishSoon();
  }

  private publishSoon(): void {
    this.timer ??= window.setTimeout(() => {
      const all = [...this.state.get().lines, ...this.pending];
      all.sort((a, b) => (a.time === b.time ? a.id - b.id : a.time < b.time ? -1 : 1));
      let characters = 0;
      const lastDropped = all.findLastIndex(
        ({ text }) => (characters += text.length) > CHARACTERS_MAX,
      );
      const lines = all.slice(Math.min(lastDropped + 1, all.length - 1)).slice(-LINES_MAX);
      this.pending = [];
      this.timer = undefined;
      this.state.set({ lines, errors: new Map(this.errors), isLoading: false });
    }, BATCH_MS);
  }
}
