// The first page: a card for each application, and the problems that belong to none of them.
import { useState } from "react";
import { useCan } from "@/api/hooks";
import { DEPLOYMENTS } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { DeployLink } from "@/objects/deploy/DeployLink";
import { common } from "@/objects/names";
import { type Stack, stackName, useStacks } from "@/objects/stacks";
import { Link, useNamespace, useParam } from "@/router";
import { Button, Card, Empty, Notice, Page, SearchInput } from "@/ui";
import { DiagnosisAsync } from "../diagnosis/DiagnosisAsync";
import { FindingList } from "../diagnosis/FindingList";
import { isProblem } from "../diagnosis/model";
import { NewApplicationLink } from "../stacks/links";
import { ApplicationCard } from "./ApplicationCard";
import { FirstDay } from "./FirstDay";
import { useApplications } from "./hooks";
import {
  type Application,
  type ApplicationReport,
  applicationPath,
  emptyStack,
  problemsOf,
} from "./model";
import { useTraffic } from "./Sites";

const m = defineMessages({
  title: ["Applications", "应用"],
  filter: ["Name or host name", "名称或主机名"],
  others: ["Problems outside the applications", "应用之外的问题"],
  risks: [
    (n: number) => (n === 1 ? "One risk needs your attention." : `${n} risks need your attention.`),
    (n: number) => `有 ${n} 项风险需要关注。`,
  ],
  seeRisks: ["See the overview", "查看概览"],
  omitted: [
    "Some applications or findings are left out. Select a namespace to see its own.",
    "部分应用或问题未列出。请选择命名空间以查看其中的内容。",
  ],
  more: [(n: number) => `Show more (${n} hidden)`, (n: number) => `显示更多（还有 ${n} 项）`],
});

/** Each card asks for its changes and its certificate. */
const CARDS_SHOWN = 24;
const OTHER_PROBLEMS_SHOWN = 2;

/** Failing applications come first, and then those with a site. */
function rank({ health, sites }: Application): number {
  if (health === "broken") return 0;
  if (health === "degraded") return 1;
  return sites.length > 0 ? 2 : 3;
}

/** Returns the applications of the report, and the stacks that have no objects yet. */
function withEmptyStacks({ applications = [] }: ApplicationReport, stacks: Stack[] = []) {
  const listed = new Set(applications.map(applicationPath));
  const empty = stacks.map((one) => emptyStack(one.metadata.namespace ?? "", stackName(one)));
  return [...applications, ...empty.filter((one) => !listed.has(applicationPath(one)))];
}

function Content({ report, isStale }: { report: ApplicationReport; isStale: boolean }) {
  const scope = useNamespace();
  const [filter] = useParam("q");
  const [limit, setLimit] = useState(CARDS_SHOWN);
  const traffic = useTraffic(scope);
  // The report also covers a user who may list objects only namespace by namespace.
  const mayListAll = useCan("list", DEPLOYMENTS, { namespace: scope }) !== false;

  const stacks = useStacks(scope).data;
  // In a report that is cut short, a stack may be missing although it has objects.
  const all = withEmptyStacks(report, report.applicationsOmitted ? [] : stacks).toSorted(
    (a, b) => rank(a) - rank(b),
  );
  const shown = all.filter(({ name, namespace, sites }) =>
    [name, namespace, ...sites.map(({ url }) => url)].some((text) =>
      text.toLowerCase().includes(filter.trim().toLowerCase()),
    ),
  );
  const explained = new Set(all.flatMap((application) => problemsOf(application, report)));
  const others = report.findings.filter((one) => isProblem(one) && !explained.has(one));
  const risks = report.findings.filter((one) => !isProblem(one) && !one.isMinor).length;

  return (
    <>
      {others.length > 0 && (
        <section aria-label={m.others}>
          <Card flush title={m.others}>
            <FindingList findings={others} initial={OTHER_PROBLEMS_SHOWN} />
          </Card>
        </section>
      )}
      {Boolean(report.omitted || report.applicationsOmitted) && (
        <Notice tone="warn">{m.omitted}</Notice>
      )}
      {report.applications && all.length === 0 && <FirstDay namespace={scope} />}
      {all.length > 0 && shown.length === 0 && <Empty title={common.noMatches} />}
      {shown.length > 0 && (
        <div className="applications">
          {shown.slice(0, limit).map((application) => (
            <ApplicationCard
              key={applicationPath(application)}
              {...{ application, report, isStale, traffic }}
              scope={mayListAll ? scope : application.namespace}
            />
          ))}
        </div>
      )}
      {shown.length > limit && (
        <Button onClick={() => setLimit(limit + CARDS_SHOWN)}>
          {m.more(shown.length - limit)}
        </Button>
      )}
      {risks > 0 && (
        <Notice tone="info">
          {m.risks(risks)} <Link to="/overview">{m.seeRisks}</Link>
        </Notice>
      )}
    </>
  );
}

export function ApplicationsPage() {
  const state = useApplications(useNamespace());
  const [filter, setFilter] = useParam("q");
  const stacks = useStacks(useNamespace()).data;
  const actions = Boolean(state.data?.applications?.length || stacks?.length) && (
    <div className="toolbar applications-actions">
      <SearchInput label={m.filter} value={filter} onChange={setFilter} />
      <DeployLink />
      <NewApplicationLink />
    </div>
  );

  return (
    <Page title={m.title} actions={actions}>
      <DiagnosisAsync state={state}>
        {(report) => <Content report={report} isStale={Boolean(state.error)} />}
      </DiagnosisAsync>
    </Page>
  );
}
