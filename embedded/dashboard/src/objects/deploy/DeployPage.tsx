// A form that runs an image, and publishes it under a host name.
import { useState } from "react";
import { useCan, useList } from "@/api/hooks";
import { DEPLOYMENTS, INGRESSES, INGRESS_CLASSES, SERVICES } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { useDraft } from "@/drafts";
import { defineMessages } from "@/i18n";
import { useApplications } from "@/pages";
import { applicationPath } from "@/pages/applications/model";
import { navigate, useNamespace } from "@/router";
import { Button, Card, Field, LinesField, Notice, Page, Select, TextField, toast } from "@/ui";
import { Review, reviewText } from "../editor/Review";
import { common } from "../names";
import { deployText } from "./DeployLink";
import { type Application, BLANK } from "./manifests";
import { type Progress, ProgressNotice, planChanges } from "./progress";
import {
  DNS_PATTERN,
  LimitFields,
  SecretFields,
  type SectionProps,
  VolumeFields,
} from "./sections";

const m = defineMessages({
  hint: [
    (name: string) => `The objects are created in the namespace ${name}.`,
    (name: string) => `对象将创建在命名空间 ${name} 中。`,
  ],
  forbidden: [
    (kind: string) => `You may not create a ${kind} in this namespace.`,
    (kind: string) => `你无权在此命名空间中创建 ${kind}。`,
  ],
  noIngress: [
    "You may not create an Ingress in this namespace.",
    "你无权在此命名空间中创建 Ingress。",
  ],
  run: ["Run", "运行"],
  publish: ["Publish", "发布"],
  secrets: ["Secrets", "机密"],
  limits: ["Limits", "资源上限"],
  volumes: ["Volumes", "存储卷"],
  nameHint: [
    "Lowercase letters, digits and hyphens, starting with a letter.",
    "由小写字母、数字和连字符组成，以字母开头。",
  ],
  image: ["Image", "镜像"],
  replicas: ["Replicas", "副本数"],
  environment: ["Environment variables", "环境变量"],
  environmentHint: [
    "One NAME=value on each line. Whoever may view the Deployment can read them.",
    "每行一个 NAME=value。能查看该 Deployment 的人都能读取它们。",
  ],
  port: ["Port", "端口"],
  portHint: [
    "The TCP port on which the container listens. Leave it empty to create no Service.",
    "容器监听的 TCP 端口。留空则不创建 Service。",
  ],
  host: ["Host", "主机名"],
  hostHint: [
    "A DNS name that points to the nodes. Leave it empty to create no Ingress.",
    "指向节点的 DNS 名称。留空则不创建 Ingress。",
  ],
  certificate: ["Certificate", "证书"],
  none: ["None: HTTP only", "无：仅 HTTP"],
  automatic: ["Automatic (ACME)", "自动签发（ACME）"],
  automaticHint: [
    "Automatic certificates are off. Turn them on with: clusterd acme enable",
    "自动证书未启用。请使用 clusterd acme enable 启用。",
  ],
  secret: ["From a Secret", "来自 Secret"],
  secretHint: ["The name of a TLS Secret in this namespace.", "此命名空间中 TLS Secret 的名称。"],
  deployed: [(name: string) => `${name}: deployed`, (name: string) => `${name}：已部署`],
});

/** The name must also suit the Service, which has the strictest rule. */
const NAME_PATTERN = "[a-z]([a-z0-9\\-]{0,61}[a-z0-9])?";
const CERTIFICATES = ["none", "automatic", "secret"] as const;

interface Draft {
  fields: Application;
  /** The certificate that the user has chosen in place of the default. */
  certificate?: Application["certificate"];
  progress: Progress;
}

function RunFields({ application, change }: SectionProps) {
  return (
    <div className="stack">
      <TextField
        label={common.name}
        hint={m.nameHint}
        required
        pattern={NAME_PATTERN}
        value={application.name}
        onChange={(name) => change({ name })}
      />
      <TextField
        label={m.image}
        placeholder="nginx:1.29"
        required
        value={application.image}
        onChange={(image) => change({ image: image.trim() })}
      />
      <TextField
        label={m.replicas}
        type="number"
        min={0}
        required
        value={application.replicas}
        onChange={(replicas) => change({ replicas })}
      />
      <LinesField
        label={m.environment}
        hint={m.environmentHint}
        value={application.environment}
        onChange={(environment) => change({ environment })}
      />
    </div>
  );
}

type PublishProps = SectionProps & { classes: string[]; hasAcme: boolean | undefined };

function CertificateFields({
  application: { certificate, secret },
  change,
  hasAcme,
}: PublishProps) {
  return (
    <>
      <Field
        label={m.certificate}
        hint={certificate === "automatic" && hasAcme === false ? m.automaticHint : undefined}
      >
        <Select
          label={m.certificate}
          value={certificate}
          options={CERTIFICATES.map((value) => ({ value, label: m[value] }))}
          onChange={(value) => change({ certificate: value })}
        />
      </Field>
      {certificate === "secret" && (
        <TextField
          label="Secret"
          hint={m.secretHint}
          required
          pattern={DNS_PATTERN}
          value={secret}
          onChange={(value) => change({ secret: value })}
        />
      )}
    </>
  );
}

function PublishFields(props: PublishProps) {
  const { application, change, classes } = props;
  const { namespace, port, host, ingressClass } = application;
  const mayExpose = useCan("create", SERVICES, { namespace }) !== false;
  const mayPublish = useCan("create", INGRESSES, { namespace }) !== false;

  return (
    <div className="stack">
      <TextField
        label={m.port}
        hint={mayExpose ? m.portHint : m.forbidden(SERVICES.kind)}
        type="number"
        min={1}
        max={65535}
        required={host !== ""}
        disabled={!mayExpose && !port}
        value={port}
        onChange={(value) => change({ port: value })}
      />
      <TextField
        label={m.host}
        hint={mayPublish ? m.hostHint : m.noIngress}
        placeholder="www.example.com"
        pattern={`(\\*\\.)?${DNS_PATTERN}`}
        disabled={!(mayExpose && mayPublish) && !host}
        value={host}
        onChange={(value) => change({ host: value.trim().toLowerCase() })}
      />
      {host && classes.length > 1 && (
        <Field label="IngressClass">
          <Select
            label="IngressClass"
            value={ingressClass}
            options={classes.map((value) => ({ value, label: value }))}
            onChange={(value) => change({ ingressClass: value })}
          />
        </Field>
      )}
      {host && <CertificateFields {...props} />}
    </div>
  );
}

/** Returns the names of the IngressClasses, the default first, if the user may list them. */
function useIngressClasses(): string[] {
  const rank = ({ metadata }: KubeObject) =>
    Number(metadata.annotations?.["ingressclass.kubernetes.io/is-default-class"] !== "true");
  const classes = useList(INGRESS_CLASSES).data ?? [];
  return classes.toSorted((a, b) => rank(a) - rank(b)).map(({ metadata }) => metadata.name);
}

function useIsAppLabelTaken(namespace: string, name: string): boolean {
  const services = useList(SERVICES, { namespace }).data ?? [];
  return services.some(({ spec }) => spec?.selector?.app === name);
}

export function DeployPage() {
  const namespace = useNamespace() || "default";
  const mayDeploy = useCan("create", DEPLOYMENTS, { namespace }) !== false;
  const classes = useIngressClasses();
  const hasAcme = useApplications(namespace).data?.hasAutomaticCertificates;
  const [isReviewing, setReviewing] = useState(false);
  const [saved, setDraft] = useDraft<Draft>();
  const draft: Draft = saved ?? { fields: BLANK, progress: new Map() };
  const { fields, progress } = draft;

  const ingressClass = fields.ingressClass || (classes[0] ?? "");
  // A wildcard certificate needs further settings, so it is not the default.
  const certificate =
    draft.certificate ?? (hasAcme && !fields.host.startsWith("*") ? "automatic" : "none");
  const isAppLabelTaken = useIsAppLabelTaken(namespace, fields.name);
  const application = { ...fields, namespace, ingressClass, certificate, isAppLabelTaken };

  const change = (changed: Partial<Application>) =>
    setDraft({
      fields: { ...fields, ...changed },
      certificate: changed.certificate ?? draft.certificate,
      progress,
    });
  const onApplied = () => {
    setDraft(undefined);
    toast(m.deployed(application.name));
    navigate(applicationPath({ kind: "labels", namespace, name: application.name }));
  };

  return (
    <Page title={deployText.title} subtitle={m.hint(namespace)}>
      {!mayDeploy && <Notice tone="warn">{m.forbidden(DEPLOYMENTS.kind)}</Notice>}
      <form
        className="stack deploy-form"
        onSubmit={(event) => {
          event.preventDefault();
          setReviewing(true);
        }}
      >
        <div className="grid">
          <Card title={m.run}>
            <RunFields application={application} change={change} />
          </Card>
          <Card title={m.publish}>
            <PublishFields
              application={application}
              change={change}
              classes={classes}
              hasAcme={hasAcme}
            />
          </Card>
          <Card title={m.secrets}>
            <SecretFields application={application} change={change} />
          </Card>
          <Card title={m.limits}>
            <LimitFields application={application} change={change} />
          </Card>
        </div>
        <Card title={m.volumes}>
          <VolumeFields application={application} change={change} />
        </Card>
        <Button type="submit" variant="primary" disabled={!mayDeploy}>
          {reviewText.title}
        </Button>
      </form>
      {!isReviewing && <ProgressNotice progress={progress} />}
      {isReviewing && (
        <Review
          plan={() => planChanges(application, progress)}
          onApplied={onApplied}
          onClose={() => setReviewing(false)}
        />
      )}
    </Page>
  );
}
