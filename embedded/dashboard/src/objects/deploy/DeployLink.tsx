// The link to the deploy form, for those who may use it.
import { Rocket } from "lucide-react";
import { useCan } from "@/api/hooks";
import { DEPLOYMENTS } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { Link, useNamespace } from "@/router";

export const deployText = defineMessages({ title: ["Deploy an image", "部署镜像"] });

export function DeployLink() {
  const namespace = useNamespace() || "default";
  if (!useCan("create", DEPLOYMENTS, { namespace })) return null;

  return (
    <Link className="button" to="/deploy">
      <Rocket size={15} />
      {deployText.title}
    </Link>
  );
}
