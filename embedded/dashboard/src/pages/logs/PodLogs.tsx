// The live log of one pod, or of a workload's pods together.
import { ArrowDown, Download, ScrollText } from "lucide-react";
import { memo, useEffect, useLayoutEffect, useMemo, useRef, useState } from "react";
import { download, withQuery } from "@/api/client";
import type { KubeObject, Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Link, useParam } from "@/router";
import { useStore } from "@/store";
import { Button, Checkbox, Empty, Notice, SearchInput, Select, Spinner, Toolbar } from "@/ui";
import { LogText, formatLogTime, stripEscapes, termPattern } from "./LogText";
import { historyQuery } from "./historyQuery";
import { type LogLine, type LogSource, PodLogReader } from "./podLogReader";
import { fieldFilter } from "./search";

const m = defineMessages({
  log: ["Log", "日志"],
  pod: ["Pod", "Pod"],
  allPods: ["All pods", "全部 Pod"],
  container: ["Container", "容器"],
  allContainers: ["All containers", "全部容器"],
  filter: ["Filter lines", "筛选日志行"],
  previous: ["Previous run", "上一次运行"],
  times: ["Times", "时间"],
  wrap: ["Wrap", "自动换行"],
  download: ["Download the lines shown", "下载显示的日志"],
  history: ["Search history", "搜索历史日志"],
  resume: ["Follow new lines", "跟踪最新日志"],
  noPods: ["There are no pods", "没有 Pod"],
  noLines: ["No output", "没有输出"],
  noMatch: ["No line matches the filter", "没有符合筛选条件的日志"],
  skipped: [
    (source: string) => `Earlier lines of ${source} were skipped here. Search history finds them.`,
    (source: string) => `此处跳过了 ${source} 较早的日志，可通过“搜索历史日志”查看。`,
  ],
  lost: [
    (source: string) => `Lines of ${source} may have been skipped here. Search history finds them.`,
    (source: string) => `此处可能跳过了 ${source} 的日志，可通过“搜索历史日志”查看。`,
  ],
  dropped: [
    "Older lines were skipped, because this tab keeps only the newest ones. Search history finds them.",
    "已跳过较早的日志，因为此标签页只保留最新的日志。可通过“搜索历史日志”查看。",
  ],
  olderUnread: [
    "Some lines were skipped. Search history finds them.",
    "已跳过部分日志，可通过“搜索历史日志”查看。",
  ],
  tooMany: [
    (shown: number, total: number) =>
      `Showing ${shown} of ${total} containers. Choose a pod, or search the history for all of them.`,
    (shown: number, total: number) =>
      `仅显示 ${total} 个容器中的 ${shown} 个。请选择一个 Pod，或在历史日志中搜索全部容器。`,
  ],
});

/** Each source takes one long-running request. */
const SOURCES_MAX = 10;
const ERRORS_SHOWN = 3;
const BOTTOM_TOLERANCE_PIXELS = 24;
const COLOR_COUNT = 7;

function containerNames({ spec }: Pod): string[] {
  return [spec?.containers, spec?.initContainers, spec?.ephemeralContainers].flatMap(
    (list) => list?.map(({ name }) => name) ?? [],
  );
}

function colorOf(name: string): string {
  const hash = [...name].reduce((sum, character) => (sum * 31 + character.charCodeAt(0)) % 9973, 0);
  return `var(--chart-${(hash % COLOR_COUNT) + 1})`;
}

function gapText({ gap, pod, container }: LogLine): string | undefined {
  return gap && (gap === "dropped" ? m.dropped : m[gap](`${pod}/${container}`));
}

interface RowProps {
  line: LogLine;
  source: string;
  showTime: boolean;
  pattern: RegExp | undefined;
}

const Row = memo(function Row({ line, source, showTime, pattern }: RowProps) {
  return (
    <div className="log-line">
      {showTime && <time>{formatLogTime(line.time)}</time>}
      {source && (
        <span
          className="log-pod"
          style={{ color: colorOf(source) }}
          title={`${line.pod}/${line.container}`}
        >
          {source}
        </span>
      )}
      <LogText text={line.text} pattern={pattern} />
    </div>
  );
});

interface ViewProps extends Pick<RowProps, "showTime" | "pattern"> {
  lines: LogLine[];
  sourceOf: (line: LogLine) => string;
  wrap: boolean;
}

/** Stays at the newest line. While the user has scrolled up, the lines stand still. */
function LogView({ lines, sourceOf, wrap, ...options }: ViewProps) {
  const element = useRef<HTMLDivElement>(null);
  const [frozen, setFrozen] = useState<LogLine[]>();
  useLayoutEffect(() => {
    if (!frozen) element.current?.scrollTo({ top: element.current.scrollHeight });
  });
  const onScroll = () => {
    const { scrollHeight = 0, scrollTop = 0, clientHeight = 0 } = element.current ?? {};
    const isAtBottom = scrollHeight - scrollTop - clientHeight < BOTTOM_TOLERANCE_PIXELS;
    setFrozen(isAtBottom ? undefined : (frozen ?? lines));
  };
  return (
    <div className="log-frame fill">
      <div
        ref={element}
        className={wrap ? "log-view mono" : "log-view log-nowrap mono"}
        role="log"
        aria-live="off"
        aria-label={m.log}
        tabIndex={0}
        onScroll={onScroll}
      >
        {(frozen ?? lines).map((line) =>
          line.gap ? (
            <div key={line.id} className="log-skipped" role="status">
              {gapText(line)}
            </div>
          ) : (
            <Row key={line.id} line={line} source={sourceOf(line)} {...options} />
          ),
        )}
      </div>
      {frozen && (
        <Button
          className="log-resume"
          variant="primary"
          icon={ArrowDown}
          onClick={() => setFrozen(undefined)}
        >
          {m.resume}
        </Button>
      )}
    </div>
  );
}

/** Reads `sources`, and starts again with no lines when `selection` changes. */
function usePodLog(sources: LogSource[], previous: boolean, selection: string) {
  // eslint-disable-next-line react-hooks/exhaustive-deps -- another selection needs an empty reader
  const reader = useMemo(() => new PodLogReader(previous), [previous, selection]);
  useEffect(() => reader.setSources(sources));
  useEffect(() => () => reader.setSources([]), [reader]);
  return useStore(reader.state);
}

function historyPath(owners: KubeObject[], podName: string, container: string): string {
  const pods = podName ? fieldFilter("pod", podName) : historyQuery(owners);
  return withQuery("/logs", {
    namespace: owners[0]?.metadata.namespace,
    q: container ? `${pods} ${fieldFilter("container", container)}` : pods,
    range: "24h",
  });
}

interface PodLogsProps {
  pods: Pod[];
  /** The objects that have these pods. Search history also finds their former pods. */
  owners: KubeObject[];
}

export function PodLogs({ pods, owners }: PodLogsProps) {
  const [podName, setPodName] = useParam("pod");
  const [container, setContainer] = useParam("container");
  const [previous, setPrevious] = useParam("previous");
  const [filter, setFilter] = useParam("filter");
  const [showTime, setShowTime] = useState(true);
  const [wrap, setWrap] = useState(true);

  const chosen = pods.filter(({ metadata }) => !podName || metadata.name === podName);
  const containers = [...new Set(pods.flatMap(containerNames))];
  const newestFirst = chosen.toSorted((a, b) =>
    (b.metadata.creationTimestamp ?? "").localeCompare(a.metadata.creationTimestamp ?? ""),
  );
  const sources = newestFirst.flatMap((pod) =>
    containerNames(pod)
      .filter((name) => !container || name === container)
      .map((name) => ({ pod, container: name })),
  );
  const selection = `${podName}/${container}/${previous}`;
  const { lines, errors, isLoading } = usePodLog(
    sources.slice(0, SOURCES_MAX),
    Boolean(previous),
    selection,
  );
  const pattern = useMemo(() => termPattern([filter]), [filter]);
  const shown = useMemo(
    () =>
      pattern ? lines.filter(({ text, gap }) => gap || pattern.test(stripEscapes(text))) : lines,
    [lines, pattern],
  );

  const sourceOf = (line: LogLine) =>
    [
      chosen.length > 1 && line.pod.split("-").at(-1),
      !container && containers.length > 1 && line.container,
    ]
      .filter(Boolean)
      .join("/");
  const save = () => {
    const text = shown.map(
      (line) =>
        `${gapText(line) ?? [line.time, sourceOf(line), line.text].filter(Boolean).join(" ")}\n`,
    );
    download(`${chosen[0]?.metadata.name ?? "pod"}.log`, new Blob(text, { type: "text/plain" }));
  };
  const choices = (all: string, names: string[], current: string) => [
    { value: "", label: all },
    ...[...new Set([...names, current])].filter(Boolean).map((value) => ({ value, label: value })),
  ];
  const empty = sources.length === 0 ? m.noPods : lines.length > 0 ? m.noMatch : m.noLines;
  return (
    <div className="stack fill">
      <Toolbar>
        {(pods.length > 1 || podName) && (
          <Select
            label={m.pod}
            value={podName}
            onChange={setPodName}
            options={choices(
              m.allPods,
              pods.map(({ metadata }) => metadata.name),
              podName,
            )}
          />
        )}
        {containers.length > 1 && (
          <Select
            label={m.container}
            value={container}
            onChange={setContainer}
            options={choices(m.allContainers, containers, container)}
          />
        )}
        <SearchInput label={m.filter} value={filter} onChange={setFilter} />
        <Checkbox
          label={m.previous}
          checked={Boolean(previous)}
          onChange={(checked) => setPrevious(checked ? "true" : "")}
        />
        <Checkbox label={m.times} checked={showTime} onChange={setShowTime} />
        <Checkbox label={m.wrap} checked={wrap} onChange={setWrap} />
        {owners.length > 0 && (
          <Link className="button" to={historyPath(owners, podName, container)}>
            {m.history}
          </Link>
        )}
        <Button icon={Download} title={m.download} disabled={shown.length === 0} onClick={save} />
      </Toolbar>
      {sources.length > SOURCES_MAX && (
        <Notice tone="info">{m.tooMany(SOURCES_MAX, sources.length)}</Notice>
      )}
      {errors.size > 0 && (
        <Notice tone="warn">
          {[...new Set(errors.values())].slice(0, ERRORS_SHOWN).join("\n")}
        </Notice>
      )}
      {shown.some(({ gap }) => !gap) ? (
        <LogView
          key={`${selection}/${filter}`}
          lines={shown}
          sourceOf={sourceOf}
          showTime={showTime}
          wrap={wrap}
          pattern={pattern}
        />
      ) : (
        <div className="log-frame fill">
          {isLoading && sources.length > 0 ? (
            <Spinner />
          ) : (
            <Empty title={empty} icon={ScrollText}>
              {shown.length > 0 && m.olderUnread}
            </Empty>
          )}
        </div>
      )}
    </div>
  );
}
