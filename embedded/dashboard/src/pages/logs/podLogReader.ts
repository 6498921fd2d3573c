// Follows the logs of several containers, across restarts and lost connections, and merges them by time.
// Wherever lines are missing, a line says so.
import { type Query, readLines, request, sleep, toApiError } from "@/api/client";
import { PODS, objectUrl } from "@/api/resources";
import type { Pod } from "@/api/types";
import { Store } from "@/store";

const LINES_MAX = 3000;
const CHARACTERS_MAX = 8_000_000;
const INITIAL_LINES = 1000;
/** Lines within this time cause one render. */
const BATCH_MS = 250;
const RETRY_MS = 3000;
/** Enough for the timestamp of a line. */
const TIMESTAMP_BYTES = 40;

export interface LogSource {
  pod: Pod;
  container: string;
}

/**
 * Why lines are missing: the log has more than was requested, a container's lines may have been lost
 * while it was not read, or the oldest lines of all containers were dropped to bound the list.
 */
export type Gap = "skipped" | "lost" | "dropped";

export interface LogLine {
  id: number;
  /** RFC 3339 with nine digits after the point, so that it sorts as text. */
  time: string;
  text: string;
  pod: string;
  container: string;
  /** Set if this is no line of the log, but marks missing ones. */
  gap?: Gap;
}

export interface PodLog {
  lines: LogLine[];
  /** Why containers have no log, by source. */
  errors: Map<string, string>;
  isLoading: boolean;
}

/** How far a container's log has been read. */
interface Position {
  source: LogSource;
  /** The time of the last line, or "". */
  time: string;
  /** The restart count of the run that is being read. */
  run: number;
  /** Whether that run wrote the last line. */
  isRunBegun: boolean;
  /** Whether the connection is lost, so that the container may write lines that are never read. */
  isInterrupted: boolean;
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

function byTime(a: LogLine, b: LogLine): number {
  return a.time === b.time ? a.id - b.id : a.time < b.time ? -1 : 1;
}

/** Returns the parameter for the lines after `time`. It has only whole seconds, so some lines repeat. */
const since = (time: string): Query => ({ sinceTime: time && `${time.slice(0, 19)}Z` });

function requestLog({ pod, container }: LogSource, parameters: Query, signal: AbortSignal) {
  const query = { container, timestamps: true, ...parameters };
  return request(objectUrl(PODS, pod, "log"), { query, signal, accept: "*/*" });
}

/** Returns the time of the first line that a request without `tailLines` has. */
async function firstTimeOf(source: LogSource, query: Query, signal: AbortSignal): Promise<string> {
  const response = await requestLog(source, { ...query, limitBytes: TIMESTAMP_BYTES }, signal);
  return parseLine(await response.text()).time ?? "";
}

/** Whether asking again would give the same error. */
const isFinal = (code: number) => code === 400 || code === 403 || code === 404;

export class PodLogReader {
  readonly state = new Store<PodLog>({ lines: [], errors: new Map(), isLoading: true });
  private streams = new Map<string, AbortController>();
  private positions = new Map<string, Position>();
  private errors = new Map<string, string>();
  private lines: LogLine[] = [];
  /** The mark before all lines, once some have been dropped. */
  private dropped: LogLine | undefined;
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

    const remaining = new Set(sources.map(sourceKey));
    for (const [key, position] of this.positions) {
      if (remaining.has(key) || !position.isInterrupted) continue;
      position.isInterrupted = false;
      this.mark(position.source, position.time, "lost");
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
    const { state, restartCount = 0 } = statusOf(source) ?? {};
    const unread = { source, time: "", run: restartCount, isRunBegun: false, isInterrupted: false };
    const position = this.positions.get(sourceKey(source)) ?? unread;
    this.positions.set(sourceKey(source), position);

    const { previous } = this;
    while (!signal.aborted) {
      try {
        await this.finishEarlierRuns(position, restartCount, signal);

        const tailLines = position.time ? LINES_MAX : Math.ceil(INITIAL_LINES / sourceCount);
        const query = { ...since(position.time), tailLines, follow: !previous, previous };
        const response = await requestLog(source, query, signal);
        this.setError(key, undefined);
        position.isInterrupted = false;

        await this.read(response, position, previous, signal);
        if (previous || !state?.running) return;
      } catch (thrown) {
        if (signal.aborted) return;
        const { code, message } = toApiError(thrown);
        this.setError(key, message);
        if (isFinal(code)) return;
        position.isInterrupted = true;
      }
      await sleep(RETRY_MS, signal);
    }
  }

  /** Reads the last lines before a restart, which often say why it happened. */
  private async finishEarlierRuns(position: Position, run: number, signal: AbortSignal) {
    const { source } = position;
    const startRun = (next: number) => Object.assign(position, { run: next, isRunBegun: false });
    if (position.run >= run) return;

    // Only the log of one earlier run is kept.
    if (position.run < run - 1) {
      this.mark(source, position.time, "lost");
      startRun(run - 1);
    }

    try {
      const query = { ...since(position.time), tailLines: LINES_MAX, previous: true };
      if (!this.previous)
        await this.read(await requestLog(source, query, signal), position, true, signal);
    } catch (thrown) {
      if (!isFinal(toApiError(thrown).code)) throw thrown;
      this.mark(source, position.time, "lost");
    }
    if (!signal.aborted) startRun(run);
  }

  /** Adds the lines of a response that are after `position`. `previous` is that of its request. */
  private async read(
    response: Response,
    position: Position,
    previous: boolean,
    signal: AbortSignal,
  ): Promise<void> {
    const { source, time: start } = position;

    let time = start;
    let isFirst = true;
    for await (const texts of readLines(response)) {
      const lines = texts.map(parseLine);
      const firstTime = lines[0]?.time ?? "";

      // A response that continues a run repeats the last line that was read, unless it has a gap.
      if (isFirst && firstTime > start) {
        if (position.isRunBegun) this.mark(source, firstTime, "skipped");
        else if ((await firstTimeOf(source, { ...since(start), previous }, signal)) < firstTime)
          this.mark(source, firstTime, "skipped");
      }
      if (signal.aborted) return;
      isFirst = false;

      for (const line of lines) {
        time = line.time ?? time;
        if (start && time <= start) continue;
        this.add(source, { time, text: line.text });
        position.time = time;
        position.isRunBegun = true;
      }
      if (this.lines.length > 2 * LINES_MAX) this.dropOldest();
    }
  }

  private mark(source: LogSource, time: string, gap: Gap): void {
    this.add(source, { time, text: "", gap });
  }

  private add({ pod, container }: LogSource, line: Pick<LogLine, "time" | "text" | "gap">): void {
    this.lines.push({ ...line, id: ++this.lastId, pod: pod.metadata.name, container });
    this.publishSoon();
  }

  private setError(key: string, message: string | undefined): void {
    if (message) this.errors.set(key, message);
    else this.errors.delete(key);
    this.publishSoon();
  }

  /** Sorts the lines first, so that none is dropped from the middle. */
  private dropOldest(): void {
    const all = this.lines.sort(byTime);
    let characters = 0;
    const lastTooLong = all.findLastIndex(
      ({ text }) => (characters += text.length) > CHARACTERS_MAX,
    );
    const count = Math.max(Math.min(lastTooLong + 1, all.length - 1), all.length - LINES_MAX);
    if (count <= 0) return;

    this.lines = all.slice(count);
    this.dropped ??= { id: 0, time: "", text: "", pod: "", container: "", gap: "dropped" };
  }

  private publishSoon(): void {
    this.timer ??= window.setTimeout(() => {
      this.timer = undefined;
      this.dropOldest();

      const lines = this.dropped ? [this.dropped, ...this.lines] : [...this.lines];
      this.state.set({ lines, errors: new Map(this.errors), isLoading: false });
    }, BATCH_MS);
  }
}
