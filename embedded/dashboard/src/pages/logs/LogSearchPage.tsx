// Searches the stored logs and events of all nodes.
import { CircleHelp, Pause, Play, SearchX } from "lucide-react";
import { useCallback, useEffect, useMemo, useState } from "react";
import { useAsync, useOperation } from "@/api/hooks";
import { formatNumber } from "@/format";
import { defineMessages, useTranslated } from "@/i18n";
import { setParams, useNamespace, useParam } from "@/router";
import { Button, Card, Empty, ErrorNotice, Page, SearchInput, Select, Toolbar } from "@/ui";
import { Chart } from "../shared/Chart";
import { FeatureAsync, Warnings } from "../shared/availability";
import {
  type TimeRange,
  TimeRangePicker,
  intervalOf,
  isLive,
  setTimeRange,
  useTimeRange,
} from "../shared/timeRange";
import { EntryRow } from "./EntryRow";
import { formatLogTime, termPattern } from "./LogText";
import { SyntaxHelp } from "./SyntaxHelp";
import { useFollowedEntries } from "./follow";
import {
  type Entries,
  type Entry,
  type Histogram,
  fieldFilter,
  getLogs,
  mergeEntries,
  narrowQuery,
  rangeParameters,
} from "./search";

const m = defineMessages({
  title: ["Logs", "日志"],
  query: ["Search logs", "搜索日志"],
  placeholder: [
    'timeout "connection refused" pod:web-* status:500',
    '超时 "connection refused" pod:web-* status:500',
  ],
  search: ["Search", "搜索"],
  syntax: ["Search syntax", "搜索语法"],
  follow: ["Follow", "实时跟踪"],
  pause: ["Pause", "暂停"],
  source: ["Source", "来源"],
  allSources: ["All sources", "全部来源"],
  container: ["Containers", "容器"],
  event: ["Events", "事件"],
  level: ["Level", "级别"],
  allLevels: ["All levels", "全部级别"],
  error: ["Errors", "错误"],
  warn: ["Warnings", "警告"],
  info: ["Information", "信息"],
  debug: ["Debug", "调试"],
  pod: ["Pod", "Pod"],
  allPods: ["All pods", "全部 Pod"],
  histogram: ["Lines over time", "日志数量随时间的变化"],
  lines: ["Lines", "行数"],
  results: ["Results", "结果"],
  older: [
    (shown: string) => `Load older lines (${shown} shown)`,
    (shown: string) => `加载更早的日志（已显示 ${shown} 行）`,
  ],
  skipped: [
    (time: string) =>
      `Lines before ${time} were skipped, because Follow keeps only the newest ones.`,
    (time: string) => `已跳过 ${time} 之前的日志，因为实时跟踪只保留最新的日志。`,
  ],
  showSkipped: ["Show the skipped lines", "显示跳过的日志"],
  empty: ["No lines found", "未找到日志"],
  emptyHint: [
    "Try a longer time range or fewer words. A word must match whole; use time* for a prefix.",
    "请扩大时间范围或减少关键词。英文单词需完整匹配，前缀请写作 time*。",
  ],
});

const PAGE_SIZE = 200;
const HISTOGRAM_BARS = 90;
const HISTOGRAM_REFRESH_MS = 10_000;

interface Search {
  query: string;
  range: TimeRange;
}

function HistogramCard({ histogram }: { histogram: Histogram }) {
  const data = useTranslated(() => {
    const { start, step, counts, errors } = histogram;
    return {
      times: counts.map((_, index) => (start + index * step) / 1000),
      lines: [
        { label: m.lines, values: counts },
        { label: m.error, values: errors, color: "--error" },
      ],
    };
  }, [histogram]);
  return (
    <Card className="log-histogram">
      <Chart label={m.histogram} data={data} unit="count" height={96} bars />
    </Card>
  );
}

/** Ends a list whose older lines are missing, and offers a search for them from `start` on. */
function SkippedLines({ start, oldest }: { start: number; oldest: Entry | undefined }) {
  if (!oldest) return null;
  return (
    <div className="log-skipped log-skipped-end" role="status">
      {m.skipped(formatLogTime(oldest.time))}{" "}
      <button
        type="button"
        className="log-link"
        onClick={() => setTimeRange({ start, end: Date.parse(oldest.time) + 1 })}
      >
        {m.showSkipped}
      </button>
    </div>
  );
}

interface ResultsProps extends Search {
  isFollowing: boolean;
  onFilter: (filter: string) => void;
}

/** Needs a new `key` for each search. */
function Results({ query, range, isFollowing, onFilter }: ResultsProps) {
  const parameters = { query, ...rangeParameters(range) };
  const first = useAsync(
    (signal) => getLogs<Entries>("search", { ...parameters, limit: PAGE_SIZE }, signal),
    [],
  );
  const histogram = useAsync(
    (signal) => getLogs<Histogram>("histogram", { ...parameters, buckets: HISTOGRAM_BARS }, signal),
    [],
    isFollowing ? HISTOGRAM_REFRESH_MS : undefined,
  );
  const [{ start }] = useState(() => intervalOf(range));
  const search = useMemo(
    () => first.data && { query, start: start / 1000, firstPage: first.data },
    [query, start, first.data],
  );
  const followed = useFollowedEntries(search, isFollowing);

  const [older, setOlder] = useState<Entries[]>([]);
  const loading = useOperation();
  const pages = useMemo(() => (first.data ? [first.data, ...older] : []), [first.data, older]);
  // Once followed entries have been dropped, the pages no longer continue where they end.
  const entries = useMemo(
    () =>
      followed.isTruncated
        ? followed.entries
        : mergeEntries(followed.entries, ...pages.map((page) => page.entries)),
    [followed, pages],
  );
  const pattern = useMemo(() => termPattern(first.data?.highlight ?? []), [first.data]);
  const cursor = followed.isTruncated ? undefined : pages.at(-1)?.next;
  const loadOlder = async () => {
    const page = await getLogs<Entries>("search", { ...parameters, limit: PAGE_SIZE, cursor });
    setOlder([...older, page]);
  };

  const content = () => (
    <>
      <Warnings
        warnings={[...pages, followed, histogram.data].flatMap((part) => part?.warnings ?? [])}
      />
      <ErrorNotice error={loading.error ?? histogram.error} />
      {histogram.data && histogram.data.total > 0 && <HistogramCard histogram={histogram.data} />}
      <div className="log-frame fill">
        {entries.length === 0 && !cursor ? (
          <Empty title={m.empty} icon={SearchX}>
            {m.emptyHint}
          </Empty>
        ) : (
          <div className="log-view">
            <ul className="log-entries" aria-label={m.results}>
              {entries.map((entry) => (
                <EntryRow key={entry.id} entry={entry} pattern={pattern} onFilter={onFilter} />
              ))}
            </ul>
            {followed.isTruncated && <SkippedLines start={start} oldest={entries.at(-1)} />}
            {cursor && (
              <Button
                variant="ghost"
                className="table-more"
                busy={loading.busy}
                onClick={() => loading.run(loadOlder)}
              >
                {m.older(formatNumber(entries.length))}
              </Button>
            )}
          </div>
        )}
      </div>
    </>
  );
  return (
    <FeatureAsync feature="logging" state={first}>
      {content}
    </FeatureAsync>
  );
}

function Filters({ query, range }: Search) {
  const [source, setSource] = useParam("source");
  const [level, setLevel] = useParam("level");
  const [pod, setPod] = useParam("pod");
  const pods = useAsync(
    (signal) =>
      getLogs<{ values: string[] }>(
        "values",
        { field: "pod", query, ...rangeParameters(range) },
        signal,
      ),
    [query, range],
  );
  const podNames = [...new Set([...(pods.data?.values ?? []), pod])].filter(Boolean);
  const all = (label: string) => ({ value: "", label });
  const named = (value: "container" | "event" | "error" | "warn" | "info" | "debug") => ({
    value,
    label: m[value],
  });
  const sources = [
    all(m.allSources),
    named("container"),
    named("event"),
    { value: "clusterd", label: "clusterd" },
  ];
  const levels = [all(m.allLevels), named("error"), named("warn"), named("info"), named("debug")];
  return (
    <>
      <Select label={m.source} value={source} onChange={setSource} options={sources} />
      <Select label={m.level} value={level} onChange={setLevel} options={levels} />
      <span className="log-pod-filter">
        <Select
          label={m.pod}
          value={pod}
          onChange={setPod}
          options={[all(m.allPods), ...podNames.map((value) => ({ value, label: value }))]}
        />
      </span>
    </>
  );
}

export function LogSearchPage() {
  const namespace = useNamespace();
  const range = useTimeRange();
  const [text] = useParam("q");
  const [follow, setFollow] = useParam("follow");
  const fields = {
    namespace,
    source: useParam("source")[0],
    level: useParam("level")[0],
    pod: useParam("pod")[0],
  };
  const [draft, setDraft] = useState(text);
  const [runs, setRuns] = useState(0);
  const [showsHelp, setShowsHelp] = useState(false);
  useEffect(() => setDraft(text), [text]);

  const filters = Object.entries(fields).flatMap(([field, value]) =>
    value ? [fieldFilter(field, value)] : [],
  );
  const query = narrowQuery(text, filters);
  const isFollowing = Boolean(follow) && isLive(range);
  const submit = () => {
    setParams({ q: draft.trim() }, { push: draft.trim() !== text });
    setRuns(runs + 1);
  };
  const addFilter = useCallback(
    (filter: string) => setParams({ q: narrowQuery(text, [filter]) }, { push: true }),
    [text],
  );
  const actions = (
    <>
      <TimeRangePicker />
      <Button
        icon={isFollowing ? Pause : Play}
        disabled={!isLive(range)}
        onClick={() => setFollow(isFollowing ? "" : "true")}
      >
        {isFollowing ? m.pause : m.follow}
      </Button>
    </>
  );
  return (
    <Page title={m.title} actions={actions} fill>
      <Toolbar>
        <SearchInput
          label={m.query}
          placeholder={m.placeholder}
          value={draft}
          onChange={setDraft}
          onSubmit={submit}
          mono
        />
        <Filters query={namespace && fieldFilter("namespace", namespace)} range={range} />
        <Button variant="primary" onClick={submit}>
          {m.search}
        </Button>
        <Button
          variant="ghost"
          icon={CircleHelp}
          title={m.syntax}
          onClick={() => setShowsHelp(true)}
        />
      </Toolbar>
      <Results
        key={JSON.stringify([query, range, runs])}
        query={query}
        range={range}
        isFollowing={isFollowing}
        onFilter={addFilter}
      />
      {showsHelp && <SyntaxHelp onClose={() => setShowsHelp(false)} />}
    </Page>
  );
}
