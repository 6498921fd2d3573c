// Keeps collections up to date by listing and then watching them.
import { serverNow } from "@/clock";
import { Store } from "@/store";
import { ApiError, readLines, request, requestJson, sleep, toApiError } from "./client";
import { type Resource, apiVersionOf, resourceUrl } from "./resources";
import type { KubeObject } from "./types";

const PAGE_SIZE = 1000;
/** Changes within this time cause one render. */
const BATCH_MS = 200;
/** The interval of lists when the collection cannot be watched, and the longest delay of a retry. */
const POLL_MS = 10_000;
/** How long a collection stays open without users, so that the next page can take it over. */
const LINGER_MS = 3000;
const TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

export interface Loaded<T> {
  data: T | undefined;
  error: ApiError | undefined;
  loading: boolean;
}

export interface Selection {
  namespace?: string;
  labelSelector?: string;
  fieldSelector?: string;
  /** See `RequestOptions`. */
  onHub?: boolean;
}

export interface Source extends Selection {
  resource: Resource<unknown>;
  /** Selects one object, which needs only the right to get it. */
  name?: string;
  /** Asks for the columns that kubectl prints. The items are then `TableRow`s. */
  asTable?: boolean;
}

export interface TableColumn {
  name: string;
  type: string;
  format?: string;
  priority?: number;
}

export interface TableRow extends KubeObject {
  cells: unknown[];
  columns: TableColumn[];
  /** The time that the ages in `cells` are relative to. */
  receivedAt: number;
}

/** A list, a table or a single object. */
interface Payload {
  kind?: string;
  metadata?: { resourceVersion?: string; continue?: string };
  items?: KubeObject[] | null;
  columnDefinitions?: TableColumn[] | null;
  rows?: { cells: unknown[]; object: KubeObject }[] | null;
}

interface WatchEvent {
  type: string;
  object: Payload & { code?: number; message?: string };
}

export const LOADING: Loaded<never> = { data: undefined, error: undefined, loading: true };

// The space sorts before every character of a name.
const keyOf = ({ metadata }: KubeObject) => `${metadata.namespace ?? ""} ${metadata.name}`;
const isRefusal = ({ code }: ApiError) => code === 403 || code === 405;

class Collection {
  readonly state = new Store<Loaded<KubeObject[]>>(LOADING);
  readonly stop = new AbortController();
  users = 0;
  closeTimer: number | undefined;
  private items = new Map<string, KubeObject>();
  private columns: TableColumn[] = [];
  private resourceVersion = "";
  private publishTimer: number | undefined;

  constructor(private source: Source) {
    void this.run();
  }

  private async run(): Promise<void> {
    const { signal } = this.stop;
    for (let failures = 0; !signal.aborted;) {
      try {
        await this.load();
        this.publish();
        failures = 0;
        await this.follow();
      } catch (thrown) {
        const error = toApiError(thrown);
        const isFinal = isRefusal(error) || error.code === 404;
        clearTimeout(this.publishTimer);
        const data = isFinal ? undefined : this.state.get().data;
        this.state.set({ data, error, loading: false });
        await sleep(isFinal ? POLL_MS : Math.min(POLL_MS, 500 * 2 ** failures++), signal);
      }
    }
  }

  private requestOptions(query: Record<string, string | number | boolean>) {
    const { name, labelSelector, fieldSelector, asTable, onHub } = this.source;
    const fields = name ? `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}` : fieldSelector;
    return {
      query: { labelSelector, fieldSelector: fields, ...query },
      accept: asTable ? TABLE : undefined,
      signal: this.stop.signal,
      onHub,
    };
  }

  private async load(): Promise<void> {
    const { resource, namespace, name } = this.source;
    const items: KubeObject[] = [];
    try {
      let next = "";
      do {
        const options = this.requestOptions({ limit: PAGE_SIZE, continue: next });
        const page = await requestJson<Payload>(resourceUrl(resource, namespace), options);
        items.push(...this.decode(page, page.items ?? []));
        this.resourceVersion = page.metadata?.resourceVersion ?? "";
        next = page.metadata?.continue ?? "";
      } while (next);
    } catch (error) {
      if (!name || !isRefusal(toApiError(error))) throw error;
      this.resourceVersion = "";
      items.push(...(await this.getByName(name)));
    }
    // Not every API applies the field selector.
    const selected = items.filter(
      ({ metadata }) => metadata.name && (!name || metadata.name === name),
    );
    this.items = new Map(selected.map((item) => [keyOf(item), item]));
  }

  private async getByName(name: string): Promise<KubeObject[]> {
    const url = resourceUrl(this.source.resource, this.source.namespace, name);
    try {
      const object = await requestJson<Payload>(url, { ...this.requestOptions({}), query: {} });
      return this.decode(object, [object as KubeObject]);
    } catch (error) {
      if (toApiError(error).code === 404) return [];
      throw error;
    }
  }

  /** Returns the rows of `payload` if it is a table, and otherwise `objects`. */
  private decode(payload: Payload, objects: KubeObject[]): KubeObject[] {
    const { resource, asTable } = this.source;
    const type = { apiVersion: apiVersionOf(resource), kind: resource.kind };
    if (payload.columnDefinitions?.length) this.columns = payload.columnDefinitions;
    const table = asTable && payload.kind === "Table" ? (payload.rows ?? []) : undefined;
    return (table ?? objects.map((object) => ({ object, cells: [] }))).map(({ object, cells }) => {
      delete object.metadata.managedFields;
      if (!asTable) return { ...object, ...type };
      const { metadata } = object;
      return { ...type, metadata, cells, columns: this.columns, receivedAt: serverNow() };
    });
  }

  /** Applies changes. Returns when the collection must be listed again. */
  private async follow(): Promise<void> {
    const { signal } = this.stop;
    try {
      while (this.resourceVersion && !signal.aborted) {
        await this.watch();
        await sleep(1000, signal);
      }
    } catch (thrown) {
      const error = toApiError(thrown);
      if (error.code === 410) return sleep(1000, signal);
      if (!isRefusal(error)) throw error;
    }
    await sleep(POLL_MS, signal);
  }

  private async watch(): Promise<void> {
    const { resourceVersion } = this;
    const options = this.requestOptions({
      watch: true,
      allowWatchBookmarks: true,
      resourceVersion,
    });
    const url = resourceUrl(this.source.resource, this.source.namespace);
    for await (const lines of readLines(await request(url, options))) {
      for (const line of lines.filter(Boolean)) this.apply(JSON.parse(line) as WatchEvent);
    }
  }

  private apply({ type, object }: WatchEvent): void {
    if (type === "ERROR") throw new ApiError(object.code ?? 500, object.message ?? "");
    for (const item of this.decode(object, [object as KubeObject])) {
      this.resourceVersion = item.metadata.resourceVersion ?? this.resourceVersion;
      if (type === "BOOKMARK") continue;
      if (type === "DELETED") this.items.delete(keyOf(item));
      else this.items.set(keyOf(item), item);
      this.publishTimer ??= window.setTimeout(() => this.publish(), BATCH_MS);
    }
  }

  private publish(): void {
    clearTimeout(this.publishTimer);
    this.publishTimer = undefined;
    const data = [...this.items].sort(([a], [b]) => (a < b ? -1 : 1)).map(([, item]) => item);
    this.state.set({ data, error: undefined, loading: false });
  }
}

const collections = new Map<string, Collection>();

/** Returns a key that is equal for sources that select the same items. */
export function sourceKey(source: Source): string {
  const { resource, namespace, name, labelSelector, fieldSelector, asTable, onHub } = source;
  const selection = [name, labelSelector, fieldSelector, asTable, onHub].map((part) => part || "");
  return JSON.stringify([resourceUrl(resource, namespace), ...selection]);
}

export function collectionState(key: string): Loaded<KubeObject[]> {
  return collections.get(key)?.state.get() ?? LOADING;
}

/** Calls `listener` after each change. All subscribers of equal sources share one watch. */
export function subscribeToCollection(source: Source, listener: () => void): () => void {
  const key = sourceKey(source);
  const collection = collections.get(key) ?? new Collection(source);
  collections.set(key, collection);
  collection.users += 1;
  clearTimeout(collection.closeTimer);
  const unsubscribe = collection.state.subscribe(listener);
  return () => {
    unsubscribe();
    collection.users -= 1;
    if (collection.users > 0) return;
    collection.closeTimer = window.setTimeout(() => {
      collection.stop.abort();
      if (collections.get(key) === collection) collections.delete(key);
    }, LINGER_MS);
  };
}

/** Drops everything that was loaded, when the user changes. */
export function closeCollections(): void {
  for (const collection of collections.values()) collection.stop.abort();
  collections.clear();
}
