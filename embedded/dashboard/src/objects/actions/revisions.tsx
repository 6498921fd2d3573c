// The table of a workload's revisions, each of which can be restored.
import { useState } from "react";
import { useCan } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { Age, Async, Badge, Button, Card, type Column, ObjectLink, Table } from "@/ui";
import { common } from "../names";
import type { ActionProps } from "./Confirm";
import { type Revision, imagesOf, statesOf, useHistory } from "./history";
import { RollBackDialog } from "./RollBack";

const m = defineMessages({
  revision: ["Revision", "修订版本"],
  current: ["Current", "当前"],
  images: ["Images", "镜像"],
  ready: ["Ready", "就绪"],
  cause: ["Change cause", "变更原因"],
  restore: ["Restore…", "恢复…"],
});

const REFRESH_MS = 5000;

function revisionColumns(): Column<Revision>[] {
  return [
    { title: m.revision, cell: ({ number }) => number },
    { title: common.status, cell: (one) => statesOf(one).join(", ") || "–" },
    { title: common.name, cell: ({ source }) => source && <ObjectLink to={source} /> },
    { title: m.images, cell: (one) => <code>{imagesOf(one)}</code>, wrap: true },
    { title: m.ready, cell: ({ readyPods, pods }) => `${readyPods}/${pods}` },
    { title: m.cause, cell: ({ changes }) => changes[0] ?? "–" },
    { title: common.age, cell: ({ time }) => time && <Age time={time} /> },
  ];
}

export function RevisionsTab(workload: Omit<ActionProps, "onClose">) {
  const state = useHistory(workload.object, {}, REFRESH_MS);
  const [restoring, setRestoring] = useState<number>();
  const { namespace, name } = workload.object.metadata;
  const mayPatch = useCan("patch", workload.resource, { namespace, name });

  const action = ({ number, isRestorable }: Revision) =>
    isRestorable ? (
      mayPatch && (
        <Button variant="ghost" onClick={() => setRestoring(number)}>
          {m.restore}
        </Button>
      )
    ) : (
      <Badge tone="info">{m.current}</Badge>
    );

  function closeDialog() {
    setRestoring(undefined);
    state.reload();
  }

  return (
    <Card flush>
      <Async state={state}>
        {({ revisions }) => (
          <Table
            label={m.revision}
            rows={[...revisions].reverse()}
            rowKey={({ source }) => source?.name ?? ""}
            columns={[
              ...revisionColumns(),
              { title: "", cell: action, align: "right", className: "table-action" },
            ]}
          />
        )}
      </Async>
      {restoring !== undefined && (
        <RollBackDialog {...workload} initial={restoring} onClose={closeDialog} />
      )}
    </Card>
  );
}
