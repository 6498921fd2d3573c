// One application on the first page.
import { PVCS } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { Link } from "@/router";
import { Badge, Facts, Prose } from "@/ui";
import type { Report } from "../diagnosis/model";
import { StackBadges, stateBadge } from "../stacks/badges";
import { ApplicationActions } from "./ApplicationActions";
import { useMembers, useStack, useWorkloads } from "./hooks";
import { type Application, applicationPath, healthBadge, kindNames, problemsOf } from "./model";
import { Protection } from "./Protection";
import { OtherAddresses, SiteSummary, type Traffic } from "./Sites";
import { DeployedBy, Version, useLastDeployment } from "./Version";
import "./applications.css";

export const factNames = defineMessages({
  version: ["Version", "版本"],
  deployed: ["Deployed", "部署"],
  volumes: ["Volumes", "存储卷"],
});

const SITES_SHOWN = 2;

interface Props {
  application: Application;
  report: Report;
  isStale: boolean;
  traffic: Traffic;
  /** The namespace whose objects are watched, or "" for all. */
  scope: string;
}

export function ApplicationCard({ application, report, isStale, traffic, scope }: Props) {
  const { name, namespace, kind, sites } = application;
  const workloads = useWorkloads(application, scope);
  const claims = useMembers(application, PVCS, scope);
  const change = useLastDeployment(application, workloads);
  const stack = useStack(application, scope);
  const health = stateBadge(application, stack) ?? healthBadge(application, report, isStale);
  const problems = problemsOf(application, report);
  const [problem] = problems;

  return (
    <article className={`card application tone-${health.tone}`} aria-label={name}>
      <header>
        <div>
          <h2>
            <Link to={applicationPath(application)}>{name}</Link>
          </h2>
          <p className="muted">
            {kindNames[kind]} {namespace !== name && `· ${namespace}`}
          </p>
        </div>
        <Badge tone={health.tone}>{health.text}</Badge>
      </header>
      {problem && (
        <p className="application-problem" lang="en">
          <Prose text={problem.summary} />
        </p>
      )}
      {stack && <StackBadges stack={stack} />}
      {sites.slice(0, SITES_SHOWN).map((site, index) => (
        <SiteSummary key={index} site={site} traffic={traffic} health={health.text} />
      ))}
      <OtherAddresses application={application} limit={SITES_SHOWN} />
      <Facts
        items={[
          [factNames.version, <Version application={application} workloads={workloads} />],
          [factNames.deployed, <DeployedBy change={change} />],
          [factNames.volumes, claims.length > 0 && <Protection claims={claims} scope={scope} />],
        ]}
      />
      <footer className="toolbar">
        <ApplicationActions application={application} workloads={workloads} problems={problems} />
      </footer>
    </article>
  );
}
