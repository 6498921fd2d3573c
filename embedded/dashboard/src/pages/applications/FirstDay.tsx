// What the first page shows until there is an application: the three ways to start one.
import { Rocket } from "lucide-react";
import { defineMessages } from "@/i18n";
import { DeployLink } from "@/objects/deploy/DeployLink";
import { Link } from "@/router";
import { Card, Command, Empty } from "@/ui";
import { commandLine } from "../shared/shell";
import { NewApplicationLink } from "../stacks/links";

const m = defineMessages({
  title: ["Nothing is running yet", "还没有运行任何应用"],
  hint: [
    "Each application appears here with its address, health, version and backups.",
    "每个应用及其地址、健康状况、版本和备份都会显示在这里。",
  ],
  image: ["From an image", "使用镜像"],
  imageHint: [
    "Name an image, a port and a host name. The form creates everything else.",
    "填写镜像、端口和主机名，表单会创建其余的一切。",
  ],
  compose: ["From a Compose file", "使用 Compose 文件"],
  composeHint: [
    "Paste the file or give the address of a Git repository, and name your site.",
    "粘贴文件或填写 Git 仓库地址，并指定站点。",
  ],
  commandHint: ["Or run this in the directory of your project:", "或在项目目录中运行此命令："],
  manifests: ["From manifests or a chart", "使用清单或 Chart"],
  manifestsHint: [
    "kubectl and Helm work as with any Kubernetes cluster.",
    "kubectl 和 Helm 的用法与其他 Kubernetes 集群相同。",
  ],
  paste: ["Paste YAML", "粘贴 YAML"],
});

export function FirstDay({ namespace }: { namespace: string }) {
  const scope = namespace ? ["-n", namespace] : [];
  const deploy = commandLine(
    ..."clusterd ctl stack deploy -c compose.yaml shop".split(" "),
    ...scope,
  );

  return (
    <>
      <Empty title={m.title} icon={Rocket}>
        {m.hint}
      </Empty>
      <div className="first-day">
        <Card title={m.compose}>
          <p>{m.composeHint}</p>
          <NewApplicationLink />
          <p className="muted">{m.commandHint}</p>
          <Command text={deploy} />
        </Card>
        <Card title={m.image}>
          <p>{m.imageHint}</p>
          <DeployLink />
        </Card>
        <Card title={m.manifests}>
          <p>{m.manifestsHint}</p>
          <Link className="button" to="/create">
            {m.paste}
          </Link>
        </Card>
      </div>
    </>
  );
}
