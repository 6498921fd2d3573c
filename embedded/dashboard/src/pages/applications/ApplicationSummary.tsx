// The first tab of an application: what is wrong, its sites, its version and its workloads.
import { withQuery } from "@/api/client";
import type { PersistentVolumeClaim } from "@/api/types";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import type { Stack } from "@/objects/stacks";
import { Link } from "@/router";
import type { Verdict } from "@/status";
import { Card, Facts, ObjectLink, Table, Toolbar } from "@/ui";
import { FindingList } from "../diagnosis/FindingList";
import { useExplanation } from "../diagnosis/hooks";
import {
  type Finding,
  type Report,
  isProblem,
  isRepeatedHint,
  verdictsOf,
} from "../diagnosis/model";
import { refKey, refOf } from "../shared/pods";
import { TimeRangePicker } from "../shared/timeRange";
import { WorkloadStatus } from "../shared/WorkloadStatus";
import { CommitName } from "../stacks/badges";
import { ImagesCard } from "../stacks/NewImages";
import { ChartGrid } from "../usage/UsageCharts";
import { applicationCharts, routeCharts } from "../usage/charts";
import { factNames } from "./ApplicationCard";
import { type Workload, imagesOf } from "./hooks";
import type { Application } from "./model";
import { Protection } from "./Protection";
import { OtherAddresses, SiteSummary, useTraffic } from "./Sites";
import { type Deployed, DeployedBy, Version } from "./Version";

const m = defineMessages({
  problems: ["Problems", "问题"],
  hints: [(n: number) => `Worth checking: ${n}`, (n: number) => `值得检查：${n} 项`],
  sites: ["Addresses", "地址"],
  check: ["Check the path", "检查路径"],
  deployment: ["Deployment", "部署"],
  commit: ["Commit", "提交"],
  workloads: ["Workloads", "工作负载"],
  logs: ["Logs", "日志"],
  terminal: ["Terminal", "终端"],
  image: ["Image", "镜像"],
});

/** Each address asks for its certificate. */
const SITES_SHOWN = 12;
const CHART_HEIGHT = 140;

interface Props {
  application: Application;
  stack: Stack | undefined;
  report: Report;
  health: Verdict;
  problems: Finding[];
  workloads: Workload[];
  claims: PersistentVolumeClaim[];
  change: Deployed;
}

function isSame(a: Finding, b: Finding): boolean {
  const keyOf = ({ subject, reason, pods = [] }: Finding) =>
    [subject && refKey(subject), reason, pods[0]].join();
  return keyOf(a) === keyOf(b);
}

/** `why` adds log lines and hints to the problems of the report, which stay in their order. */
function Problems({ application: { kind, namespace, name }, problems, workloads }: Props) {
  const first = workloads[0] && refOf(workloads[0].object);
  const target = kind === "stack" ? { kind: "Stack", namespace, name } : first;
  const findings = useExplanation(target).data?.findings ?? [];
  const explained = problems.map((problem) => {
    const [same, ...others] = findings.filter((one) => isSame(one, problem));
    return same && others.length === 0 ? same : problem;
  });
  const hints = findings.filter((one) => !isProblem(one) && !one.isMinor && !isRepeatedHint(one));

  return (
    <section aria-label={m.problems}>
      <Card flush title={m.problems}>
        <FindingList findings={explained} initial={1} />
        {hints.length > 0 && (
          <details className="card-note">
            <summary>{m.hints(hints.length)}</summary>
            <FindingList findings={hints} />
          </details>
        )}
      </Card>
    </section>
  );
}

function SitesCard({ application, health }: Props) {
  const { namespace, sites } = application;
  const traffic = useTraffic(namespace);

  return (
    <Card title={m.sites}>
      <div className="stack">
        {sites.slice(0, SITES_SHOWN).map((site, index) => (
          <div key={index} className="toolbar site-row">
            <SiteSummary site={site} traffic={traffic} health={health.text} />
            <Link to={withQuery("/why", { url: site.url })}>{m.check}</Link>
          </div>
        ))}
        <OtherAddresses application={application} limit={SITES_SHOWN} />
      </div>
    </Card>
  );
}

function WorkloadsCard({ workloads, report }: Props) {
  const verdicts = verdictsOf(report);

  return (
    <Card flush title={m.workloads}>
      <Table
        label={m.workloads}
        rows={workloads}
        rowKey={({ object }) => object.metadata.uid}
        columns={[
          { title: common.name, cell: ({ object }) => <ObjectLink to={refOf(object)} /> },
          {
            title: common.status,
            cell: ({ object }) => <WorkloadStatus workload={object} verdicts={verdicts} />,
          },
          { title: common.type, cell: ({ object }) => object.kind, className: "not-on-phone" },
          {
            title: m.image,
            cell: (one) => <code>{imagesOf(one).join(", ")}</code>,
            className: "not-on-phone",
          },
          {
            title: "",
            align: "right",
            className: "not-on-phone",
            cell: ({ object }) =>
              object.kind !== "CronJob" && (
                <>
                  <ObjectLink to={refOf(object)} tab="logs">
                    {m.logs}
                  </ObjectLink>{" "}
                  ·{" "}
                  <ObjectLink to={refOf(object)} tab="terminal">
                    {m.terminal}
                  </ObjectLink>
                </>
              ),
          },
        ]}
      />
    </Card>
  );
}

export function ApplicationSummary(props: Props) {
  const { application, stack, problems, workloads, claims, change } = props;
  const { namespace, sites } = application;
  const { history, revision } = stack?.status ?? {};
  const commit = history?.find(({ number }) => number === revision)?.commit;
  const charts = [
    ...(sites.length > 0 ? routeCharts(sites.map(({ route }) => route)).slice(0, 2) : []),
    ...(workloads.length > 0
      ? applicationCharts(
          namespace,
          workloads.map(({ object }) => object),
        )
      : []),
  ];

  return (
    <>
      {problems.length > 0 && <Problems {...props} />}
      <div className="grid application-facts">
        <SitesCard {...props} />
        <Card title={m.deployment}>
          <Facts
            items={[
              [factNames.version, <Version application={application} workloads={workloads} />],
              [m.commit, commit && <CommitName commit={commit} />],
              [factNames.deployed, <DeployedBy change={change} />],
              [
                factNames.volumes,
                claims.length > 0 && <Protection claims={claims} scope={namespace} />,
              ],
            ]}
          />
        </Card>
      </div>
      {workloads.length > 0 && <WorkloadsCard {...props} />}
      {stack && <ImagesCard stack={stack} />}
      {charts.length > 0 && (
        <Toolbar>
          <TimeRangePicker />
        </Toolbar>
      )}
      <ChartGrid namespace={namespace} charts={charts} height={CHART_HEIGHT} />
    </>
  );
}
