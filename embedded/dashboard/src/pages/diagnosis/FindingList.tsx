// Shows findings with their evidence, the last lines of a failed container, and the next command.
import { useState } from "react";
import { request, withQuery } from "@/api/client";
import { useAsync } from "@/api/hooks";
import { PODS, resourceUrl } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { Link, objectPath } from "@/router";
import { Age, Badge, Button, Command, ObjectLink, Prose } from "@/ui";
import { stripEscapes } from "../logs/LogText";
import { type ContainerLog, type Finding, verdictOf } from "./model";
import "./diagnosis.css";

const m = defineMessages({
  cluster: ["Cluster", "集群"],
  logs: ["Logs", "日志"],
  lastLines: ["The container's last log lines", "容器最后的日志"],
  errorLines: ["The log lines from the time of the errors", "出错时的日志"],
  more: [(n: number) => `Show more (${n} hidden)`, (n: number) => `显示更多（还有 ${n} 项）`],
});

const FINDINGS_SHOWN = 6;
/** Each log takes a request to a node. */
const FINDINGS_WITH_LOGS = 12;
const LAST_LINES = { tailLines: 4, limitBytes: 4000 };
const LOG_REFRESH_MS = 30_000;

function podRef(namespace: string | undefined, name: string) {
  return { apiVersion: "v1", kind: "Pod", namespace, name };
}

function LogLines({ text, title }: { text: string; title: string }) {
  if (!text.trim()) return null;
  return (
    <pre className="code-block finding-log" title={title}>
      {stripEscapes(text).trimEnd()}
    </pre>
  );
}

function LastLines({ namespace, pod, container, previous }: ContainerLog & { namespace?: string }) {
  const path = resourceUrl(PODS, namespace, pod, "log");
  const query = { container, previous, ...LAST_LINES };
  const { data } = useAsync(
    async (signal) => (await request(path, { query, signal, accept: "*/*" })).text(),
    [path, container, previous],
    LOG_REFRESH_MS,
  );

  return <LogLines text={data ?? ""} title={m.lastLines} />;
}

function PodLinks({ subject, pods = [], log }: Finding) {
  const namespace = subject?.namespace;
  const others = subject?.kind === "Pod" ? [] : pods;
  const logPath = log && objectPath(podRef(namespace, log.pod));
  if (others.length === 0 && !log) return null;

  return (
    <p className="finding-links">
      {others.map((name) => (
        <ObjectLink key={name} to={podRef(namespace, name)} />
      ))}
      {logPath && (
        <Link to={withQuery(logPath, { tab: "logs", container: log.container })}>{m.logs}</Link>
      )}
    </p>
  );
}

function FindingItem({ finding, showLog }: { finding: Finding; showLog: boolean }) {
  const { subject, summary, evidence, advice, command, since, log } = finding;
  const { text, tone } = verdictOf(finding);
  const label = subject ? `${subject.kind} ${subject.name}` : m.cluster;
  const place = subject ? [subject.kind, subject.namespace].filter(Boolean).join(" · ") : m.cluster;

  return (
    <article className={`finding tone-${tone}`} aria-label={label}>
      <header>
        <Badge tone={tone}>{text}</Badge>
        {subject && <ObjectLink to={subject} />}
        <span className="muted">{place}</span>
        {since && <Age time={since} />}
      </header>
      <strong lang="en">
        <Prose text={summary} />
      </strong>
      {evidence.length > 0 && (
        <ul className="muted" lang="en">
          {evidence.map((line, index) => (
            <li key={index}>
              <Prose text={line} />
            </li>
          ))}
        </ul>
      )}
      {log?.lines?.length ? (
        <LogLines text={log.lines.join("\n")} title={m.errorLines} />
      ) : (
        log && showLog && <LastLines namespace={subject?.namespace} {...log} />
      )}
      <PodLinks {...finding} />
      {advice && (
        <p lang="en">
          <Prose text={advice} />
        </p>
      )}
      {command && <Command text={command} />}
    </article>
  );
}

export function FindingList({
  findings,
  initial = FINDINGS_SHOWN,
}: {
  findings: Finding[];
  initial?: number;
}) {
  const [limit, setLimit] = useState(initial);

  return (
    <>
      {findings.slice(0, limit).map((finding, index) => (
        <FindingItem key={index} finding={finding} showLog={index < FINDINGS_WITH_LOGS} />
      ))}
      {findings.length > limit && (
        <Button variant="ghost" className="table-more" onClick={() => setLimit(limit * 4)}>
          {m.more(findings.length - limit)}
        </Button>
      )}
    </>
  );
}
