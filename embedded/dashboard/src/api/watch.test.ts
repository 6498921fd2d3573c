// Tests of live collections against scripted responses.
import assert from "node:assert/strict";
import { test } from "node:test";
import { sleep } from "./client";
import { PODS } from "./resources";
import { closeCollections, collectionState, sourceKey, subscribeToCollection } from "./watch";

const pod = (name: string, resourceVersion = "1") => ({ metadata: { name, resourceVersion } });

void test("a collection pages, resumes its watch, and lists again after 410", async () => {
  const responses = [
    [{ metadata: { resourceVersion: "5", continue: "next" }, items: [pod("b")] }],
    [{ metadata: { resourceVersion: "5" }, items: [pod("c")] }],
    [
      { type: "ADDED", object: pod("a", "6") },
      { type: "DELETED", object: pod("c", "7") },
      { type: "BOOKMARK", object: { metadata: { resourceVersion: "9" } } },
    ],
    [{ type: "ERROR", object: { code: 410 } }],
    [{ metadata: { resourceVersion: "20" }, items: [pod("z")] }],
  ];
  const queries: string[] = [];
  globalThis.fetch = (url) => {
    queries.push((url as string).replace(/.*\?|watch=true&allowWatchBookmarks=true&/g, ""));
    const lines = responses.shift()?.map((line) => JSON.stringify(line));
    return lines ? Promise.resolve(new Response(lines.join("\n"))) : new Promise(() => undefined);
  };
  const source = { resource: PODS };
  const seen: unknown[] = [];
  const record = () =>
    seen.push(collectionState(sourceKey(source)).data?.map(({ metadata }) => metadata.name));
  subscribeToCollection(source, record);
  subscribeToCollection({ ...source, namespace: "" }, () => undefined);
  for (let tries = 0; queries.length < 6 && tries < 600; tries += 1) await sleep(50);
  closeCollections();
  assert.deepEqual(seen, [["b", "c"], ["a", "b"], ["z"]]);
  const [list, watch] = ["limit=1000", "resourceVersion="];
  assert.deepEqual(queries, [
    list,
    `${list}&continue=next`,
    `${watch}5`,
    `${watch}9`,
    list,
    `${watch}20`,
  ]);
});
