// Follows a log search. The list never has a hole: it catches up after a pause, or else loses its older end.
import { useEffect, useRef, useState } from "react";
import { readLines, request, sleep, toApiError } from "@/api/client";
import { API, type Entries, type Entry, mergeEntries } from "./search";

const FOLLOWED_MAX = 1000;
const BATCH_MS = 250;
const RETRY_MS = 3000;

/** A line of the stream, with its oldest entry first. The first line has `next` if it leaves out older ones. */
interface Batch extends Entries {
  /** A node that did not answer for the first line, and whose earlier entries the stream lacks. */
  skippedNode?: string;
}

export interface Followed {
  /** Newest first. */
  entries: Entry[];
  warnings: string[];
  /** Whether lines between these entries and the first page of the search were skipped or dropped. */
  isTruncated: boolean;
}

/** The search that is followed. */
export interface FollowedSearch {
  query: string;
  /** The start of its time range, in Unix seconds. */
  start: number;
  firstPage: Entries;
}

const NOTHING: Followed = { entries: [], warnings: [], isTruncated: false };

/** Collects the entries of one search, over several connections. */
class Follower {
  private followed = NOTHING;
  /** The newest entry up to which nothing is missing. */
  private completeUntil: Entry | undefined;

  constructor(
    private search: FollowedSearch,
    private publish: (followed: Followed) => void,
  ) {
    this.completeUntil = search.firstPage.entries[0];
  }

  async run(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      try {
        await this.read(signal);
      } catch (error) {
        if (!signal.aborted) this.add([{ entries: [], warnings: [toApiError(error).message] }]);
      }
      await sleep(RETRY_MS, signal);
    }
  }

  /** Reads until the stream ends, or until a new stream is needed to catch up with a node. */
  private async read(signal: AbortSignal): Promise<void> {
    const { query, firstPage } = this.search;
    // What is older than the first page belongs to the next pages.
    const start = (firstPage.next && firstPage.entries.at(-1)?.time) || this.search.start;
    const parameters = { query, start, tail: FOLLOWED_MAX };
    const response = await request(`${API}/follow`, { query: parameters, signal });

    let first: Batch | undefined;
    for await (const lines of readLines(response)) {
      const batches = lines.filter(Boolean).map((line) => JSON.parse(line) as Batch);
      if (signal.aborted) return;
      if (!first && batches[0]) {
        first = batches[0];
        this.dropUnlessContinuedBy(first);
      }

      // The warnings of the first line stay, because the entries that it lacks do not come later.
      const lasting = first?.warnings ?? [];
      this.add([...batches, { entries: [], warnings: lasting }]);
      if (batches.some(({ skippedNode }) => skippedNode)) return;

      if (lasting.length === 0) this.completeUntil = this.followed.entries[0] ?? this.completeUntil;
      await sleep(BATCH_MS, signal);
    }
  }

  private dropUnlessContinuedBy({ entries, next }: Batch): void {
    const isContinued = !next || entries.some(({ id }) => id === this.completeUntil?.id);
    if (!isContinued) this.followed = { ...NOTHING, isTruncated: true };
  }

  private add(batches: Batch[]): void {
    const newestFirst = batches.flatMap(({ entries }) => entries).reverse();
    const all = mergeEntries(newestFirst, this.followed.entries);
    this.followed = {
      entries: all.slice(0, FOLLOWED_MAX),
      warnings: batches.flatMap(({ warnings }) => warnings ?? []),
      isTruncated: this.followed.isTruncated || all.length > FOLLOWED_MAX,
    };
    this.publish(this.followed);
  }
}

/** Collects new entries while `isActive`. They stay when it is switched off. `search` must not change. */
export function useFollowedEntries(
  search: FollowedSearch | undefined,
  isActive: boolean,
): Followed {
  const [followed, setFollowed] = useState(NOTHING);
  const follower = useRef<Follower>(undefined);

  useEffect(() => {
    if (!search || !isActive) return;
    const stop = new AbortController();
    follower.current ??= new Follower(search, setFollowed);
    void follower.current.run(stop.signal);
    return () => stop.abort();
  }, [search, isActive]);
  return followed;
}
