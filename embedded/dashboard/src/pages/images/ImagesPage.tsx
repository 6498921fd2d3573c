// The images that were pushed to the cluster, as `ctl image ls` and `rm` manage them.
import { Package, Trash2 } from "lucide-react";
import { useState } from "react";
import { request, requestJson } from "@/api/client";
import { useAsync, useCan } from "@/api/hooks";
import type { Resource } from "@/api/resources";
import { formatBytes } from "@/format";
import { defineMessages } from "@/i18n";
import { common } from "@/objects/names";
import { type ObjectRef, useNamespace, useParam } from "@/router";
import {
  Age,
  Async,
  Button,
  Card,
  type Column,
  Command,
  Empty,
  ErrorNotice,
  FormDialog,
  Notice,
  ObjectLink,
  Page,
  SearchInput,
  Table,
  Toolbar,
} from "@/ui";

const m = defineMessages({
  title: ["Pushed images", "已推送的镜像"],
  filter: ["Filter by name", "按名称筛选"],
  all: ["All namespaces", "所有命名空间"],
  size: ["Size", "大小"],
  usedBy: ["Used by", "使用者："],
  inUse: [
    "These workloads use the image. Their containers cannot start again without it:",
    "以下工作负载正在使用此镜像。没有它，它们的容器将无法再次启动：",
  ],
  unused: ["No workload that you may see uses the image.", "你可查看的工作负载均未使用此镜像。"],
  none: ["No pushed images", "没有已推送的镜像"],
  remove: ["Remove", "移除"],
  warning: [
    "Running containers go on, but new ones look for this name on their node or in a registry. All its builds are erased, also those that a rollback needs.",
    "运行中的容器不受影响，但新容器将在节点或镜像仓库中查找此名称。它的所有构建（包括回滚所需的构建）都将被清除。",
  ],
});

const API = "/clusterd/v1/images";
const USES_API = "/clusterd/v1/diagnosis/images";
const REFRESH_MS = 30_000;
/** It exists only in RBAC rules. */
const IMAGES: Resource = {
  group: "clusterd.io",
  version: "v1",
  plural: "images",
  kind: "Image",
  namespaced: true,
};

interface Image {
  /** Empty for all namespaces. */
  namespace: string;
  name: string;
  id: string;
  archiveBytes: number;
  pushedAt: string;
}

interface ImageUse {
  namespace: string;
  name: string;
  workloads: ObjectRef[];
}

function useImageUses(namespace: string) {
  return useAsync(
    (signal) => requestJson<ImageUse[]>(USES_API, { query: { namespace }, signal }),
    [namespace],
    REFRESH_MS,
  );
}

function usersOf(image: Image, uses: ImageUse[]): ObjectRef[] {
  const use = uses.find((one) => one.namespace === image.namespace && one.name === image.name);
  return use?.workloads ?? [];
}

function Users({ workloads }: { workloads: ObjectRef[] }) {
  return workloads.map((one) => {
    const text = `${one.kind} ${one.namespace}/${one.name}`;
    return (
      <div key={text}>
        <ObjectLink to={one}>{text}</ObjectLink>
      </div>
    );
  });
}

function shortName({ name }: Image): string {
  return name.replace(/^docker\.io\/(library\/)?/, "");
}

/** A namespace's list includes the images for all namespaces, which are not its own to remove. */
function isRemovable(image: Image, namespace: string): boolean {
  return !namespace || image.namespace === namespace;
}

function Name({ image, workloads }: { image: Image; workloads: ObjectRef[] }) {
  return (
    <>
      {shortName(image)}
      {workloads.length > 0 && <div className="muted">{m.usedBy}</div>}
      <Users workloads={workloads} />
    </>
  );
}

function imageColumns(uses: ImageUse[]): Column<Image>[] {
  return [
    {
      title: common.name,
      cell: (image) => <Name image={image} workloads={usersOf(image, uses)} />,
      sort: shortName,
      wrap: true,
    },
    {
      title: common.namespace,
      cell: ({ namespace }) => namespace || m.all,
      sort: ({ namespace }) => namespace,
    },
    {
      title: "ID",
      cell: ({ id }) => <code title={id}>{id.replace("sha256:", "").slice(0, 12)}</code>,
      className: "not-on-phone",
    },
    {
      title: m.size,
      cell: ({ archiveBytes }) => formatBytes(archiveBytes),
      sort: ({ archiveBytes }) => archiveBytes,
      align: "right",
    },
    {
      title: common.age,
      cell: ({ pushedAt }) => <Age time={pushedAt} />,
      sort: ({ pushedAt }) => -Date.parse(pushedAt),
      align: "right",
    },
  ];
}

function RemoveDialog({ image, onClose }: { image: Image; onClose: () => void }) {
  const { namespace, name, id } = image;
  const uses = useImageUses(namespace);
  const workloads = usersOf(image, uses.data ?? []);

  return (
    <FormDialog
      danger
      title={`${m.remove} ${shortName(image)} (${namespace || m.all})`}
      label={m.remove}
      disabled={uses.loading}
      run={() => request(API, { method: "DELETE", query: { namespace, name, id } })}
      onClose={onClose}
    >
      <Async state={uses}>
        {() =>
          workloads.length > 0 ? (
            <Notice tone="error">
              {m.inUse}
              <Users workloads={workloads} />
            </Notice>
          ) : (
            <p>{m.unused}</p>
          )
        }
      </Async>
      <Notice tone="warn">{m.warning}</Notice>
    </FormDialog>
  );
}

export function ImagesPage() {
  const namespace = useNamespace();
  const [filter, setFilter] = useParam("q");
  const [chosen, setChosen] = useState<Image>();
  const mayRemove = useCan("delete", IMAGES, { namespace });
  const state = useAsync(
    (signal) => requestJson<Image[]>(API, { query: { namespace }, signal }),
    [namespace],
    REFRESH_MS,
  );

  const uses = useImageUses(namespace);

  function closeDialog() {
    setChosen(undefined);
    state.reload();
  }

  const columns = imageColumns(uses.data ?? []);
  if (mayRemove) {
    columns.push({
      title: "",
      align: "right",
      className: "table-action",
      cell: (image) =>
        isRemovable(image, namespace) && (
          <Button variant="ghost" icon={Trash2} title={m.remove} onClick={() => setChosen(image)} />
        ),
    });
  }

  const empty = (
    <Empty title={m.none} icon={Package}>
      <Command text="clusterd ctl image push IMAGE" />
    </Empty>
  );

  return (
    <Page title={m.title}>
      <Toolbar>
        <SearchInput label={m.filter} value={filter} onChange={setFilter} />
      </Toolbar>
      <ErrorNotice error={uses.error} />
      <Card flush>
        <Async state={state}>
          {(images) => (
            <Table
              label={m.title}
              rows={images.filter((image) => shortName(image).includes(filter.trim()))}
              rowKey={(image) => `${image.namespace} ${image.name}`}
              columns={columns}
              empty={filter ? common.noMatches : empty}
            />
          )}
        </Async>
      </Card>
      {chosen && <RemoveDialog image={chosen} onClose={closeDialog} />}
    </Page>
  );
}
